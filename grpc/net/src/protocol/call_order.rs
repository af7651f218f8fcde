//! Keeps concurrent calls of one connection in the order in which they arrived, although their
//! preparation takes different times.

use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::BTreeMap,
    future::poll_fn,
    sync::Arc,
    task::{Poll, Waker},
};

/// An extension of each request. It has at most one entry for each open call.
#[derive(Clone, Default)]
pub struct CallOrder(Arc<Mutex<Turns>>);

#[derive(Default)]
struct Turns {
    taken: u64,
    /// With the waker of a call that waits for its turn.
    open: BTreeMap<u64, Option<Waker>>,
}

impl CallOrder {
    /// A turn after all that were taken before.
    pub fn take_turn(&self) -> Turn {
        let mut turns = self.turns();
        turns.taken += 1;
        let number = turns.taken;
        turns.open.insert(number, None);
        Turn { order: self.clone(), number }
    }

    fn turns(&self) -> MutexGuard<'_, Turns> {
        self.0.lock()
    }
}

/// A call's place in the order. Later calls wait until it is dropped.
pub struct Turn {
    order: CallOrder,
    number: u64,
}

impl Turn {
    /// Returns when all earlier turns are dropped.
    pub async fn wait(&self) {
        poll_fn(|cx| {
            let mut turns = self.order.turns();
            if turns.open.keys().next() == Some(&self.number) {
                return Poll::Ready(());
            }
            turns.open.insert(self.number, Some(cx.waker().clone()));
            Poll::Pending
        })
        .await;
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut turns = self.order.turns();
        turns.open.remove(&self.number);
        let first = turns.open.values_mut().next().and_then(Option::take);
        drop(turns);
        first.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::{block_on, yield_now};
    use futures_util::{StreamExt, stream::FuturesUnordered};

    #[test]
    fn calls_go_on_in_their_order_whenever_they_are_ready_and_whichever_leave_early() {
        let (order, passed) = (CallOrder::default(), Mutex::new(Vec::new()));
        let call = |number: usize| {
            let (turn, passed) = (order.take_turn(), &passed);
            async move {
                for _ in 0..number * 37 % 11 {
                    yield_now().await;
                }
                if !number.is_multiple_of(3) {
                    turn.wait().await;
                    passed.lock().push(number);
                }
            }
        };
        block_on((0..50).map(call).collect::<FuturesUnordered<_>>().count());
        let expect: Vec<usize> = (0..50).filter(|number| number % 3 != 0).collect();
        assert_eq!(*passed.lock(), expect);
        assert!(order.turns().open.is_empty());
    }
}
