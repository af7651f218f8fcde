//! The sessions that were ended before they expired, so that a copy of their cookie is useless.
//!
//! A node remembers its own logouts. In a cluster, whose sessions are valid at every node and after
//! a restart, each logout is also a raw entry in the replicated cache.

use crate::session::Session;
use base::digest::{Digest, hex};
use cache::{Cas, action_cache::RawEntry};
use std::{cell::RefCell, collections::BTreeSet, time::Duration};
use tokio::time::timeout;

/// One more forgets the logout whose session expires first.
const REMEMBERED_MAX: usize = 100_000;
const LOOKUP_WAIT: Duration = Duration::from_secs(2);

pub(crate) struct Logouts {
    remembered: RefCell<BTreeSet<(u64, [u8; 12])>>,
    shared: Option<Cas>,
}

impl Logouts {
    pub(crate) fn new(shared: Option<Cas>) -> Self {
        Self { remembered: RefCell::default(), shared }
    }

    pub(crate) async fn add(&self, session: &Session) {
        self.remember(session);
        let entry = RawEntry { content: Digest::of(b""), properties: Vec::new() };
        if let Some(shared) = &self.shared
            && let Err(error) = shared.action_cache().put_raw(&entry_name(session), entry).await
        {
            tracing::warn!(%error, "a logout holds only on this node: the cache can't store it");
        }
    }

    /// A cache that fails does not lock operators out of the pages that show why.
    pub(crate) async fn contains(&self, session: &Session) -> bool {
        if self.remembered.borrow().contains(&(session.expiry, session.id)) {
            return true;
        }
        let Some(shared) = &self.shared else { return false };
        let found = timeout(LOOKUP_WAIT, shared.action_cache().get_raw(&entry_name(session))).await;
        matches!(found, Ok(Ok(Some(_))))
    }

    fn remember(&self, session: &Session) {
        let mut remembered = self.remembered.borrow_mut();
        remembered.insert((session.expiry, session.id));
        if remembered.len() > REMEMBERED_MAX {
            remembered.pop_first();
        }
    }
}

/// No path of the HTTP cache has a zero byte.
fn entry_name(session: &Session) -> String {
    format!("\0logout {}", hex(&session.id))
}
