//! Routes each action result to the home disk of its part of the keys, which the
//! [manifest](crate::disks) assigns. Writes wait while a home changes. The methods are those of
//! [`Shard`].

use crate::{
    blob::Result,
    disks::no_disk_error,
    shard::{
        Shard,
        index::{
            blob_entry::NO_SEGMENT,
            blob_index::{INDEX_PARTS, index_part},
        },
    },
    shard_set::{Counted, DiskShard, ShardSet},
};
use base::{blob_error::BlobError, digest::HASH_BYTES};
use bytes::Bytes;
use futures_util::{
    future::select,
    stream::{self, StreamExt},
};
use runtime::{device::Device, timers::TIMER_TICK};
use std::{
    cell::{Cell, RefCell},
    future::ready,
    ops::Range,
    pin::pin,
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::sync::Notify;

/// How long a write waits for its home.
const WAIT_FOR_HOME_MAX: Duration = Duration::from_secs(30);
/// The same if its home is full. The move may be impossible.
const WAIT_FOR_MOVE_MAX: Duration = Duration::from_secs(10);
/// How often such a write checks whether a full home has space again.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a write waits after an I/O error, which starts the probes that retire a broken disk.
const WAIT_FOR_PROBES_MAX: Duration = Duration::from_secs(2);
/// Results that one core copies at a time.
const COPIES_MAX: usize = 32;

type Key = [u8; HASH_BYTES];

/// A disk, and its first segment whose records of a part are valid.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ResultHome {
    pub(crate) device: Device,
    pub(crate) first_segment: u32,
}

/// What happens to writes of a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResultWrites {
    Accepted,
    Wait,
    Refused,
}

/// Where one part of the results is.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ResultRoute {
    pub(crate) home: Option<ResultHome>,
    /// Set while the part moves there.
    pub(crate) next_home: Option<ResultHome>,
    pub(crate) writes: ResultWrites,
}

/// The routes of all parts, and the writes that use them.
pub(super) struct ResultRouting {
    routes: RefCell<Arc<[ResultRoute]>>,
    changed: Notify,
    /// For each part.
    running_writes: Box<[Cell<usize>]>,
    waiting_writes: Cell<usize>,
}

impl ResultRouting {
    pub(super) fn new(routes: Arc<[ResultRoute]>) -> Self {
        let running_writes = vec![Cell::new(0); INDEX_PARTS].into();
        Self {
            routes: routes.into(),
            changed: Notify::new(),
            running_writes,
            waiting_writes: Cell::new(0),
        }
    }
}

impl ShardSet {
    fn disk_of(&self, home: Option<&ResultHome>) -> Option<Rc<DiskShard>> {
        let device = &home?.device;
        self.disks.borrow().iter().find(|disk| disk.disk.device == *device).cloned()
    }

    fn home_of(&self, part: usize) -> Option<Rc<DiskShard>> {
        self.disk_of(self.results.routes.borrow()[part].home.as_ref())
    }

    pub(crate) fn cached_action_result(&self, key: &Key) -> Option<Result<Option<Bytes>>> {
        self.home_of(index_part(key))
            .map_or(Some(Ok(None)), |home| home.shard.cached_action_result(key))
    }

    pub(crate) fn peek_cached_action_result(&self, key: &Key) -> Option<Result<Option<Bytes>>> {
        self.home_of(index_part(key))
            .map_or(Some(Ok(None)), |home| home.shard.peek_cached_action_result(key))
    }

    pub(crate) fn action_results_in_parts(&self, parts: Range<usize>) -> Vec<(Key, u32)> {
        let homes = parts.filter_map(|part| Some((part, self.home_of(part)?)));
        homes.flat_map(|(part, home)| home.shard.action_results_in_parts(part..part + 1)).collect()
    }

    /// Runs `read` on the home of a result, and again if the result has moved meanwhile.
    pub(crate) async fn read_result<T>(
        &self,
        key: &Key,
        read: impl AsyncFn(&Shard) -> Result<Option<T>>,
    ) -> Result<Option<T>> {
        while let Some(home) = self.home_of(index_part(key)) {
            let answer = self.run_on(&home, pin!(read(&home.shard))).await;
            let is_same = |current: Rc<DiskShard>| Rc::ptr_eq(&current, &home);
            if matches!(answer, Ok(Some(_))) || self.home_of(index_part(key)).is_some_and(is_same) {
                return answer;
            }
        }
        Ok(None)
    }

    /// Runs `write` on the home of a result, and on the next if that disk fails or is full.
    pub(crate) async fn write_result<T>(
        &self,
        key: &Key,
        write: impl AsyncFn(&Shard) -> Result<T>,
    ) -> Result<T> {
        let (part, results, mut deadline) = (index_part(key), &self.results, None);
        let mut was_full = false;
        loop {
            let writes = results.routes.borrow()[part].writes;
            let home = self.home_of(part).filter(|home| !(was_full && self.will_move_from(home)));
            match (writes, home) {
                (ResultWrites::Refused, _) => return Err(no_disk_error()),
                (ResultWrites::Accepted, Some(home)) => {
                    let _running = Counted::new(&results.running_writes[part]);
                    let answer = self.run_on(&home, pin!(write(&home.shard))).await;
                    if matches!(answer, Err(BlobError::Full)) && self.has_several_disks() {
                        let disk = home.disk.clone();
                        let measure = move |_: &_| Ok(disk.is_full_now());
                        drop(self.env.disk.run_on(home.disk.files().clone(), measure).await);
                        was_full = true;
                        if self.will_move_from(&home) {
                            continue;
                        }
                    }
                    if matches!(answer, Err(BlobError::Disk(_)))
                        && self.has_several_disks()
                        && let Some(_waiting) = self.start_waiting()
                    {
                        let retired = self.env.disk.retirement(&home.disk.device);
                        select(pin!(retired), self.env.timers.sleep(WAIT_FOR_PROBES_MAX)).await;
                    }
                    if answer.is_ok() || !home.disk.device.is_retired() {
                        return answer;
                    }
                    self.remove_retired();
                }
                _ => {
                    let now = self.env.clock.now();
                    let limit = if was_full { WAIT_FOR_MOVE_MAX } else { WAIT_FOR_HOME_MAX };
                    let left = deadline.get_or_insert(now + limit).saturating_sub(now);
                    let Some(_waiting) = self.start_waiting().filter(|_| !left.is_zero()) else {
                        return Err(if was_full { BlobError::Full } else { BlobError::Overloaded });
                    };
                    let pause = self.env.timers.sleep(left.min(SPACE_CHECK_INTERVAL));
                    select(pin!(results.changed.notified()), pause).await;
                }
            }
        }
    }

    /// Counts a write that waits, unless it would take the room of other requests.
    fn start_waiting(&self) -> Option<Counted<'_>> {
        let waiting = &self.results.waiting_writes;
        (waiting.get() <= self.requests_max / 2).then(|| Counted::new(waiting))
    }

    fn will_move_from(&self, home: &DiskShard) -> bool {
        let has_space = |other: &Rc<DiskShard>| !other.disk.drawbacks().contains(&true);
        home.disk.is_full() && self.disks.borrow().iter().any(has_space)
    }

    /// Applies new routes. Afterwards no disk gets records of a part that it has given up.
    pub(super) async fn set_routes(&self, routes: Arc<[ResultRoute]>) {
        let (disks, mut former_homes) = (self.disks(), Vec::new());
        for disk in disks.iter() {
            let floor = |route: &ResultRoute| {
                let mut homes = route.home.iter().chain(&route.next_home);
                let own = homes.find(|home| home.device == disk.disk.device);
                own.map_or(NO_SEGMENT, |home| home.first_segment)
            };
            if disk.shard.set_result_floors(&routes.iter().map(floor).collect::<Vec<_>>()) {
                former_homes.push(disk);
            }
        }
        self.results.routes.replace(routes);
        self.results.changed.notify_waiters();
        for disk in former_homes {
            let retired = self.env.disk.retirement(&disk.disk.device);
            select(pin!(retired), pin!(disk.shard.wait_for_compaction())).await;
        }
    }

    /// Copies the parts that move to their next homes. Returns whether all results are there.
    pub(super) async fn copy_results(&self) -> bool {
        let (routes, mut targets) = (self.results.routes.borrow().clone(), Vec::new());
        let mut is_complete = true;
        for (part, route) in routes.iter().enumerate().filter(|(_, it)| it.next_home.is_some()) {
            while self.results.running_writes[part].get() > 0 {
                self.env.timers.sleep(TIMER_TICK).await;
            }
            let Some((from, to)) = self.home_of(part).zip(self.disk_of(route.next_home.as_ref()))
            else {
                return false;
            };
            let results = stream::iter(from.shard.action_results_in_parts(part..part + 1));
            let copies = results.map(|(key, age)| self.copy_result((key, age), &from, &to));
            let failures = copies.buffer_unordered(COPIES_MAX).filter(|copy| ready(copy.is_err()));
            is_complete &= failures.count().await == 0;
            targets.push(to);
        }
        for to in targets {
            is_complete &= self.sync(&to).await;
        }
        is_complete
    }

    async fn copy_result(
        &self,
        (key, age): (Key, u32),
        from: &DiskShard,
        to: &DiskShard,
    ) -> Result<()> {
        let Some(bytes) = self.run_on(from, pin!(from.shard.peek_action_result(&key))).await?
        else {
            return Ok(());
        };
        self.run_on(to, pin!(to.shard.put_moved_result(&key, &bytes, age))).await
    }
}
