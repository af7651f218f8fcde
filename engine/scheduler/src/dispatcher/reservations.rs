//! Backfilling: keeps large actions from starving, and the slots in use while they wait.
//!
//! 1. When a ticket is about to be overtaken on a node that lacks its resources, it reserves the
//!    node that is expected to fit it soonest. The forecast ends that node's jobs in the order of
//!    their learned durations, until the ticket fits.
//! 2. Another action starts on a reserved node only if it fits beside the reserved ticket, or is
//!    expected to end before the jobs that the ticket waits for.
//! 3. The ticket starts on the first node that has its resources, reserved or not.
//! 4. The reservation moves when another node is expected to be ready in half the time.
//!
//! Durations are estimates, so two rules prevent starvation. A job that has passed a reservation
//! never lets a further one pass, and the time until the next move doubles with each move.

use crate::{
    dispatcher::{
        Dispatcher,
        classes::ClassId,
        executors::Executor,
        jobs::JobId,
        tickets::{Ticket, TicketKey},
    },
    peer::PeerId,
};
use action::resource_limits::ComputeResources;
use base::backoff::Backoff;
use std::{collections::BTreeMap, time::Duration};

/// Reservations of one executor. Each is of another class.
const RESERVATIONS_MAX: usize = 4;
/// Nodes that are compared for one reservation: those with the least reserved memory.
const FORECASTS_MAX: usize = 64;
/// Reservations that may move in one tick.
const REVIEWS_MAX: usize = 64;
/// How long a reservation stays on a node, by the number of its moves.
const STAY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(24 * 3600));

/// The priority of a ticket, and the number of its reservation. A reservation holds back the
/// tickets with a higher rank.
type Rank = (i32, u64);

/// What a ticket knows of its reservation.
#[derive(Clone, Copy)]
pub(super) struct Reserved {
    pub(super) node: PeerId,
    number: u64,
    moves: u32,
    review_at: Duration,
}

/// What an executor knows of it.
pub(super) struct Reservation {
    pub(super) ticket: TicketKey,
    class: ClassId,
    rank: Rank,
    /// The running jobs that it has let start.
    passed: BTreeMap<JobId, Passage>,
    forecast: Forecast,
}

/// Why an action can't delay a reserved ticket.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Passage {
    Beside,
    Before,
}

/// When a node is expected to fit a ticket, and its state just after the ticket has started.
#[derive(Clone, Copy)]
struct Forecast {
    ready_at: Duration,
    /// An action that ends by then does not delay the ticket.
    backfill_until: Duration,
    taken: ComputeResources,
    free_slots: u32,
}

impl Ticket {
    fn rank(&self) -> Rank {
        (self.place.priority, self.reserved.map_or(u64::MAX, |reserved| reserved.number))
    }
}

impl Executor {
    /// The reservations that hold a ticket back.
    fn binding(&self, ticket: &Ticket) -> impl Iterator<Item = &Reservation> {
        let rank = ticket.rank();
        self.reservations.iter().filter(move |reservation| reservation.rank < rank)
    }
}

impl Dispatcher {
    /// The reservations of an executor that hold a ticket back, each with why the ticket may start
    /// all the same; `None` if it may not.
    pub(super) fn passages<'a>(
        &'a self,
        key: TicketKey,
        executor: &'a Executor,
        needs: ComputeResources,
    ) -> impl Iterator<Item = (TicketKey, Option<Passage>)> {
        let ticket = &self.tickets[&key];
        executor.binding(ticket).map(move |reservation| {
            let Forecast { backfill_until, taken, free_slots, .. } = reservation.forecast;
            let duration = self.sizes.estimate(ticket.action.size_keys).duration;
            let passage = if free_slots > 0 && needs.fits(taken, executor.capacity) {
                Some(Passage::Beside)
            } else {
                let is_short = !duration.is_zero() && self.now + duration <= backfill_until;
                is_short.then_some(Passage::Before)
            };
            (reservation.ticket, passage)
        })
    }

    /// Notes how a new job has passed the reservations of its node.
    pub(super) fn record_passages(
        &mut self,
        node: PeerId,
        job: JobId,
        passages: Vec<(TicketKey, Option<Passage>)>,
    ) {
        for (key, passage) in passages {
            let mut reservations = self.executors.reservations_mut(node).into_iter().flatten();
            if let Some(reservation) = reservations.find(|one| one.ticket == key) {
                reservation.passed.extend(passage.map(|passage| (job, passage)));
            }
        }
        self.update_forecasts(node);
    }

    /// Makes reservations for the tickets that an action on `node` would overtake. Returns whether
    /// it has made one.
    pub(super) fn reserve_for(&mut self, passed_over: &[TicketKey], node: PeerId) -> bool {
        let mut without_node = Vec::new();
        let mut has_reserved = false;
        for &key in passed_over {
            let ticket = &self.tickets[&key];
            let class = ticket.class;
            if ticket.reserved.is_some() || without_node.contains(&class) {
                continue;
            }
            let Some(executor) = self.executors.get(node) else { break };
            let lacks_resources = self.needs(key, executor).is_some_and(|needs| {
                needs.fits(ComputeResources::default(), executor.capacity)
                    && !needs.fits(executor.reserved, executor.capacity)
            });
            if !lacks_resources || !self.allows(key, node) {
                continue;
            }
            let Some((node, forecast)) = self.soonest_node(key) else {
                without_node.push(class);
                continue;
            };
            self.last_reservation += 1;
            let number = self.last_reservation;
            self.reserve(key, Reserved { node, number, moves: 0, review_at: self.now }, forecast);
            has_reserved = true;
        }
        has_reserved
    }

    /// The node that is expected to fit a ticket first, of those that it may newly reserve.
    fn soonest_node(&self, key: TicketKey) -> Option<(PeerId, Forecast)> {
        let ticket = &self.tickets[&key];
        let class = &self.classes.all[&ticket.class];
        let is_open = |&(node, executor): &(PeerId, &Executor)| {
            class.offers.contains_key(&executor.offer)
                && executor.binding(ticket).all(|other| other.class != ticket.class)
                && executor.binding(ticket).count() < RESERVATIONS_MAX
                && ticket.reserved.is_none_or(|reserved| reserved.node != node)
                && self.allows(key, node)
                && self.needs(key, executor).is_some_and(|needs| {
                    executor.slots > 0 && needs.fits(ComputeResources::default(), executor.capacity)
                })
        };
        let mut open: Vec<_> = self.executors.iter().filter(is_open).collect();
        open.sort_unstable_by_key(|(node, executor)| (executor.reserved.memory_bytes, *node));
        let forecast = |(node, _)| Some((node, self.forecast(key, node, &BTreeMap::new())?));
        let forecasts = open.into_iter().take(FORECASTS_MAX).filter_map(forecast);
        forecasts.min_by_key(|(_, forecast)| forecast.ready_at)
    }

    /// `None` if the ticket would not even fit after all jobs of the node.
    fn forecast(
        &self,
        key: TicketKey,
        node: PeerId,
        passed: &BTreeMap<JobId, Passage>,
    ) -> Option<Forecast> {
        let executor = self.executors.get(node)?;
        let needs = self.needs(key, executor)?;
        let jobs = self.jobs.of_executor(node).map(|(id, job)| {
            // Jobs that were started beside the ticket count as running when it starts.
            let is_beside = passed.get(&id) == Some(&Passage::Beside);
            (is_beside, job.expected_end(self.now), id, job.reserved)
        });
        let mut jobs: Vec<_> = jobs.collect();
        jobs.sort_unstable_by_key(|(is_beside, end, id, _)| (*is_beside, end.likely, *id));
        let mut jobs = jobs.into_iter();
        let (mut ready_at, mut backfill_until) = (self.now, self.now);
        let (mut taken, mut busy) = (executor.reserved, executor.busy_slots());
        while busy >= executor.slots || !needs.fits(taken, executor.capacity) {
            let (_, end, id, reserved) = jobs.next()?;
            taken = taken.minus(reserved);
            busy = busy.saturating_sub(1);
            ready_at = ready_at.max(end.likely);
            if !passed.contains_key(&id) {
                backfill_until = backfill_until.max(end.earliest);
            }
        }
        let free_slots = executor.slots - busy - 1;
        Some(Forecast { ready_at, backfill_until, taken: taken.plus(needs), free_slots })
    }

    /// Reserves a node, in place of any less urgent reservation that has to give way.
    fn reserve(&mut self, key: TicketKey, reserved: Reserved, forecast: Forecast) {
        self.release_reservation(key);
        let Some(ticket) = self.tickets.get_mut(&key) else { return };
        let Some(reservations) = self.executors.reservations_mut(reserved.node) else { return };
        ticket.reserved = Some(reserved);
        self.reserved_tickets.insert(key);
        let (class, rank) = (ticket.class, ticket.rank());
        let same_class = reservations.iter().find(|other| other.class == class);
        let is_full = reservations.len() >= RESERVATIONS_MAX;
        let last = reservations.iter().max_by_key(|other| other.rank).filter(|_| is_full);
        let displaced = same_class.or(last).map(|other| other.ticket);
        let passed = BTreeMap::new();
        reservations.push(Reservation { ticket: key, class, rank, passed, forecast });
        if let Some(displaced) = displaced {
            self.release_reservation(displaced);
        }
    }

    pub(super) fn release_reservation(&mut self, key: TicketKey) {
        let reserved = self.tickets.get_mut(&key).and_then(|ticket| ticket.reserved.take());
        let Some(Reserved { node, .. }) = reserved else { return };
        self.reserved_tickets.remove(&key);
        if let Some(reservations) = self.executors.reservations_mut(node) {
            reservations.retain(|reservation| reservation.ticket != key);
        }
    }

    /// Repeats the forecasts of a node after a change of its jobs or slots.
    pub(super) fn update_forecasts(&mut self, node: PeerId) {
        let reservations = self.executors.reservations_mut(node).map(std::mem::take);
        for mut reservation in reservations.into_iter().flatten() {
            reservation.passed.retain(|job, _| self.jobs.get(*job).is_some());
            let Some(forecast) = self.forecast(reservation.ticket, node, &reservation.passed)
            else {
                self.release_reservation(reservation.ticket);
                continue;
            };
            if let Some(reservations) = self.executors.reservations_mut(node) {
                reservations.push(Reservation { forecast, ..reservation });
            }
        }
    }

    /// Drops the reservations that their tickets can't use, and moves others to earlier nodes.
    pub(super) fn review_reservations(&mut self) {
        let mut due = Vec::new();
        for key in self.reserved_tickets.clone() {
            let Some(reserved) = self.tickets[&key].reserved else { continue };
            if !self.allows(key, reserved.node) {
                self.release_reservation(key);
                continue;
            }
            self.update_forecasts(reserved.node);
            due.extend((reserved.review_at <= self.now).then_some((reserved.review_at, key)));
        }
        due.sort_unstable();
        for (_, key) in due.into_iter().take(REVIEWS_MAX) {
            self.review_reservation(key);
        }
    }

    fn review_reservation(&mut self, key: TicketKey) {
        let Some((reserved, wait)) = self.reservation_of(key) else { return };
        let sooner = self.soonest_node(key);
        match sooner.filter(|(_, forecast)| (forecast.ready_at - self.now) * 2 < wait) {
            Some((node, forecast)) => {
                let moves = reserved.moves + 1;
                let review_at = self.now + STAY.pause(moves);
                self.reserve(key, Reserved { node, moves, review_at, ..reserved }, forecast);
            }
            None => {
                let reviewed = Some(Reserved { review_at: self.now, ..reserved });
                self.tickets.entry(key).and_modify(|ticket| ticket.reserved = reviewed);
            }
        }
    }

    /// A ticket's reservation, and how long it is expected to wait there.
    fn reservation_of(&self, key: TicketKey) -> Option<(Reserved, Duration)> {
        let reserved = self.tickets.get(&key)?.reserved?;
        let reservations = &self.executors.get(reserved.node)?.reservations;
        let reservation = reservations.iter().find(|one| one.ticket == key)?;
        Some((reserved, reservation.forecast.ready_at.saturating_sub(self.now)))
    }
}
