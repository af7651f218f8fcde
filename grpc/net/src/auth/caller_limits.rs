//! Limits what a single caller can use: connections, requests, bytes per second and queued actions.

use crate::auth::{access_denied::AccessDenied, recent_clients::ConnectionActivity};
use base::shared_lock::SharedLock;
use config::{
    CallerLimits,
    grants::{CallerKind, ProvenIdentity},
};
use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

/// Callers that have reached a limit are told to retry after this time.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// An idle caller may at once use as many bytes as its rate allows in this time.
const BURST_TIME: Duration = Duration::from_secs(1);

/// The usage of all callers.
pub(crate) struct CallerUsages {
    limits: Arc<CurrentLimits>,
    started: Instant,
    by_caller: SharedLock<HashMap<String, Arc<CallerUsage>>>,
}

/// The limits of the settings. A reload changes them.
#[derive(Default)]
struct CurrentLimits {
    callers_max: AtomicUsize,
    connections_max: AtomicUsize,
    requests_max: AtomicUsize,
    bytes_per_second: AtomicU64,
    queued_max: AtomicUsize,
}

impl CurrentLimits {
    fn store(&self, to: CallerLimits) {
        self.callers_max.store(to.callers_max, Ordering::Relaxed);
        self.connections_max.store(to.connections_max, Ordering::Relaxed);
        self.requests_max.store(to.requests_max, Ordering::Relaxed);
        self.bytes_per_second.store(to.bytes_per_second, Ordering::Relaxed);
        self.queued_max.store(to.queued_max, Ordering::Relaxed);
    }

    fn are_unlimited(&self) -> bool {
        let counts = [&self.connections_max, &self.requests_max, &self.queued_max];
        counts.iter().all(|limit| limit.load(Ordering::Relaxed) == 0)
            && self.bytes_per_second.load(Ordering::Relaxed) == 0
    }
}

/// The usage of one caller.
#[derive(derive_more::Debug)]
#[debug("CallerUsage")]
pub struct CallerUsage {
    limits: Arc<CurrentLimits>,
    started: Instant,
    connections: AtomicUsize,
    requests: AtomicUsize,
    queued_actions: AtomicUsize,
    /// When the caller's bytes would have been transferred at the allowed rate, in nanoseconds
    /// since `started`.
    rate_debt_until: AtomicU64,
}

/// Counts one connection, request or queued action until it is dropped.
#[derive(derive_more::Debug)]
#[debug("CallerPermit")]
pub struct CallerPermit {
    usage: Arc<CallerUsage>,
    counter: fn(&CallerUsage) -> &AtomicUsize,
}

impl Drop for CallerPermit {
    fn drop(&mut self) {
        (self.counter)(&self.usage).fetch_sub(1, Ordering::Relaxed);
    }
}

/// The connection of a request; an extension of each request.
#[derive(Debug, Default)]
pub struct ClientConnection {
    /// `None` on a Unix socket.
    pub client_address: Option<SocketAddr>,
    /// Counts the connection against the limit of its caller.
    permit: OnceLock<CallerPermit>,
    /// Set by the first call.
    pub activity: OnceLock<Arc<ConnectionActivity>>,
    /// Set by the first GetActionResult call.
    pub looks_up_results: OnceLock<()>,
    /// Set before its remaining calls are dropped.
    pub ended: OnceLock<()>,
}

impl ClientConnection {
    pub fn new(client_ip: Option<SocketAddr>) -> Arc<Self> {
        Arc::new(Self { client_address: client_ip, ..Self::default() })
    }
}

impl CallerUsages {
    pub(crate) fn new(limits: CallerLimits) -> Self {
        let usages = Self {
            limits: Arc::default(),
            started: Instant::now(),
            by_caller: SharedLock::default(),
        };
        usages.limits.store(limits);
        usages
    }

    /// The new limits also count for callers that are connected.
    pub(crate) fn set_limits(&self, limits: CallerLimits) {
        self.limits.store(limits);
    }

    /// Whether the settings limit nothing, so that usage is not counted.
    pub(crate) fn are_unlimited(&self) -> bool {
        self.limits.are_unlimited()
    }

    /// The usage of a caller, if the settings limit anything. Anonymous callers are told apart by
    /// `from`.
    pub(crate) fn usage_if_limited(
        &self,
        identity: &ProvenIdentity,
        client_ip: Option<IpAddr>,
    ) -> Result<Option<Arc<CallerUsage>>, AccessDenied> {
        if self.are_unlimited() { Ok(None) } else { self.usage_of(identity, client_ip).map(Some) }
    }

    fn usage_of(
        &self,
        identity: &ProvenIdentity,
        client_ip: Option<IpAddr>,
    ) -> Result<Arc<CallerUsage>, AccessDenied> {
        let key = match identity.kind {
            CallerKind::Anonymous => client_ip
                .map_or_else(String::new, |client_ip| client_network(client_ip).to_string()),
            kind => format!("{} {}", kind.as_str(), identity.display_name()),
        };
        let mut by_caller = self.by_caller.lock();
        if let Some(usage) = by_caller.get(&key) {
            return Ok(usage.clone());
        }
        let limit = self.limits.callers_max.load(Ordering::Relaxed);
        if by_caller.len() >= limit {
            let now = self.started.elapsed();
            by_caller.retain(|_, usage| !usage.is_idle(now));
        }
        if by_caller.len() >= limit {
            let what = "more concurrent callers than auth.callers_max".to_owned();
            return Err(AccessDenied::OverLimit { what, retry_after: RETRY_AFTER });
        }
        let usage = Arc::new(CallerUsage {
            limits: self.limits.clone(),
            started: self.started,
            connections: AtomicUsize::new(0),
            requests: AtomicUsize::new(0),
            queued_actions: AtomicUsize::new(0),
            rate_debt_until: AtomicU64::new(0),
        });
        by_caller.insert(key, usage.clone());
        Ok(usage)
    }

    /// The number of callers whose usage is counted.
    pub(crate) fn len(&self) -> usize {
        self.by_caller.lock().len()
    }
}

/// The address, or the /64 network of an IPv6 address: a client can use all addresses of its
/// network.
fn client_network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(usages) => IpAddr::V6(Ipv6Addr::from_bits(usages.to_bits() >> 64 << 64)),
        usages @ IpAddr::V4(_) => usages,
    }
}

impl CallerUsage {
    fn is_idle(&self, now: Duration) -> bool {
        let in_use = [&self.connections, &self.requests, &self.queued_actions];
        in_use.iter().all(|count| count.load(Ordering::Relaxed) == 0)
            && self.rate_debt_until.load(Ordering::Relaxed) <= nanos(now)
    }

    pub(crate) fn acquire_request(self: &Arc<Self>) -> Result<Option<CallerPermit>, AccessDenied> {
        let limit = &self.limits.requests_max;
        self.acquire(|usages| &usages.requests, limit, "concurrent requests (auth.requests_max)")
    }

    pub(crate) fn acquire_queue_place(
        self: &Arc<Self>,
    ) -> Result<Option<CallerPermit>, AccessDenied> {
        let limit = &self.limits.queued_max;
        self.acquire(|usages| &usages.queued_actions, limit, "queued actions (auth.queued_max)")
    }

    /// A connection counts for the first caller that uses it.
    pub(crate) fn acquire_connection(
        self: &Arc<Self>,
        connection: &ClientConnection,
    ) -> Result<(), AccessDenied> {
        let limit = &self.limits.connections_max;
        if connection.permit.get().is_some() {
            return Ok(());
        }
        let what = "concurrent connections (auth.connections_max)";
        let place = self.acquire(|usages| &usages.connections, limit, what)?;
        if let Some(place) = place {
            // Another core was faster. Dropping the permit corrects the count.
            let _ = connection.permit.set(place);
        }
        Ok(())
    }

    fn acquire(
        self: &Arc<Self>,
        counter: fn(&Self) -> &AtomicUsize,
        limit: &AtomicUsize,
        what: &str,
    ) -> Result<Option<CallerPermit>, AccessDenied> {
        let limit = limit.load(Ordering::Relaxed);
        if limit == 0 {
            return Ok(None);
        }
        let increment = |in_use: usize| (in_use < limit).then_some(in_use + 1);
        match counter(self).try_update(Ordering::Relaxed, Ordering::Relaxed, increment) {
            Ok(_) => Ok(Some(CallerPermit { usage: self.clone(), counter })),
            Err(_) => {
                let what = format!("this caller is limited to {limit} {what}");
                Err(AccessDenied::OverLimit { what, retry_after: RETRY_AFTER })
            }
        }
    }

    /// A caller within its rate may transfer a blob of any size. After that it is refused until the
    /// rate allows more.
    pub fn charge_bytes(&self, bytes: u64) -> Result<(), AccessDenied> {
        let rate = self.limits.bytes_per_second.load(Ordering::Relaxed);
        if rate == 0 {
            return Ok(());
        }
        let (now, burst) = (nanos(self.started.elapsed()), nanos(BURST_TIME));
        let cost = u128::from(bytes) * 1_000_000_000 / u128::from(rate);
        let cost = u64::try_from(cost).unwrap_or(u64::MAX);
        let add_debt = |paid_at: u64| {
            let client_ip = paid_at.max(now);
            (client_ip <= now.saturating_add(burst)).then(|| client_ip.saturating_add(cost))
        };
        match self.rate_debt_until.try_update(Ordering::Relaxed, Ordering::Relaxed, add_debt) {
            Ok(_) => Ok(()),
            Err(paid_at) => Err(AccessDenied::OverLimit {
                what: format!(
                    "this caller is limited to {rate} bytes per second (auth.bytes_per_second)"
                ),
                retry_after: Duration::from_nanos(paid_at - now - burst),
            }),
        }
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: CallerLimits = CallerLimits {
        callers_max: 2,
        connections_max: 1,
        requests_max: 2,
        bytes_per_second: 1000,
        queued_max: 1,
    };

    fn named(name: &str) -> ProvenIdentity {
        ProvenIdentity::with_name(CallerKind::Token, name)
    }

    #[test]
    fn each_caller_has_its_own_limits() {
        let accounts = CallerUsages::new(LIMITS);
        let (a, b) =
            (accounts.usage_of(&named("a"), None).unwrap(), accounts.usage_of(&named("b"), None));
        let in_use = [a.acquire_request().unwrap(), a.acquire_request().unwrap()];
        assert!(matches!(a.acquire_request(), Err(AccessDenied::OverLimit { .. })));
        assert!(accounts.usage_of(&named("a"), None).unwrap().acquire_request().is_err());
        b.unwrap().acquire_request().unwrap();
        drop(in_use);
        a.acquire_request().unwrap();
        let (one, two) = (ClientConnection::new(None), ClientConnection::new(None));
        a.acquire_connection(&one).unwrap();
        a.acquire_connection(&one).unwrap();
        a.acquire_connection(&two).unwrap_err();
        drop(one);
        a.acquire_connection(&two).unwrap();
    }

    #[test]
    fn a_large_blob_delays_the_next_transfer() {
        let usage = CallerUsages::new(LIMITS).usage_of(&named("a"), None).unwrap();
        usage.charge_bytes(1_000_000).unwrap();
        let Err(AccessDenied::OverLimit { retry_after, .. }) = usage.charge_bytes(1) else {
            panic!()
        };
        assert!(retry_after > Duration::from_secs(900) && retry_after <= Duration::from_secs(999));
    }

    #[test]
    fn idle_callers_make_room_for_new_ones() {
        let accounts = CallerUsages::new(LIMITS);
        let busy = accounts.usage_of(&named("a"), None).unwrap();
        let in_use = busy.acquire_request().unwrap();
        for n in 0..100 {
            accounts.usage_of(&named(&n.to_string()), None).unwrap();
            assert!(accounts.len() <= 2);
        }
        let other = accounts.usage_of(&named("b"), None).unwrap();
        let other = other.acquire_request().unwrap();
        accounts.usage_of(&named("c"), None).unwrap_err();
        drop((in_use, other));
        accounts.usage_of(&named("c"), None).unwrap();
    }

    #[test]
    fn anonymous_callers_are_told_apart_by_network() {
        for (one, other, same) in [
            ("10.0.0.1", "10.0.0.2", false),
            ("10.0.0.1", "::ffff:10.0.0.1", true),
            ("fd77::1", "fd77::2", true),
            ("fd77::1", "fd78::1", false),
        ] {
            let [a, b] = [one, other].map(|text| client_network(text.parse().unwrap()));
            assert_eq!(a == b, same, "{one} {other}");
        }
    }

    #[test]
    fn new_limits_apply_to_running_requests() {
        let accounts = CallerUsages::new(CallerLimits { callers_max: 9, ..Default::default() });
        assert!(accounts.usage_if_limited(&named("a"), None).unwrap().is_none());
        accounts.set_limits(LIMITS);
        let usages = accounts.usage_if_limited(&named("a"), None).unwrap().unwrap();
        let in_use = [usages.acquire_request().unwrap(), usages.acquire_request().unwrap()];
        accounts.set_limits(CallerLimits { requests_max: 1, ..LIMITS });
        usages.acquire_request().unwrap_err();
        accounts.set_limits(CallerLimits { requests_max: 3, ..LIMITS });
        usages.acquire_request().unwrap();
        drop(in_use);
    }
}
