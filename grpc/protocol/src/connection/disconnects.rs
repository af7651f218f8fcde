//! Counts connections that have ended. tonic reconnects without telling its user.

use hyper_util::rt::TokioIo;
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::InspectReader;

/// Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct Disconnects(Arc<AtomicU64>);

/// Counts a disconnect when it is dropped.
pub struct DisconnectGuard(Disconnects);

impl Disconnects {
    pub fn count(&self) -> u64 {
        self.0.load(Relaxed)
    }

    /// To be kept as long as a connection.
    pub fn guard(&self) -> DisconnectGuard {
        DisconnectGuard(self.clone())
    }

    /// Gives a socket a guard.
    pub(super) fn watch<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        socket: TokioIo<S>,
    ) -> TokioIo<impl AsyncRead + AsyncWrite + Unpin + use<S>> {
        let guard = self.guard();
        TokioIo::new(InspectReader::new(socket.into_inner(), move |_: &[u8]| {
            let _captured = &guard;
        }))
    }
}

impl Drop for DisconnectGuard {
    fn drop(&mut self) {
        self.0.0.fetch_add(1, Relaxed);
    }
}
