//! Socket activation, notification and kept sockets as systemd defines them: sd_listen_fds(3),
//! sd_notify(3). Without systemd nothing here has an effect.

use anyhow::{Context, bail};
use futures_util::future::join;
use listenfd::ListenFd;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use std::{
    convert::Infallible,
    fmt::Write as _,
    io::{self, IoSlice},
    mem::MaybeUninit,
    net::TcpListener,
    os::fd::AsFd,
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixDatagram, UnixListener},
    },
    time::Duration,
};
use tokio::signal::unix::Signal;

/// Sockets that are accepted from systemd, at most.
const SOCKETS_MAX: usize = 64;

/// What systemd passed in the environment.
#[derive(Debug, Default)]
pub(crate) struct Supervisor {
    /// Reports the state of the node.
    pub(crate) notifier: Notifier,
    /// Open sockets, each with its name.
    pub(crate) sockets: Vec<(String, InheritedSocket)>,
}

/// A listening socket that systemd passed.
#[derive(Debug)]
pub(crate) enum InheritedSocket {
    /// IPv4 or IPv6.
    Tcp(TcpListener),
    /// A unix socket.
    Unix(UnixListener),
}

/// Reports the state of the node to systemd.
#[derive(Clone, Debug, Default)]
pub(crate) struct Notifier {
    address: Option<SocketAddr>,
    /// Without a notification for this long, systemd kills the node.
    watchdog: Option<Duration>,
}

impl Supervisor {
    /// Takes the sockets over. Call it before any other thread or process exists.
    ///
    /// # Errors
    /// A socket that can't be used.
    pub(crate) fn from_environment(
        env: impl Iterator<Item = (String, String)>,
    ) -> anyhow::Result<Self> {
        let mut variables = SupervisorVariables::default();
        for (name, value) in env {
            let place = match name.as_str() {
                "LISTEN_FDS" => &mut variables.listen_fds,
                "LISTEN_PID" => &mut variables.listen_pid,
                "LISTEN_FDNAMES" => &mut variables.listen_names,
                "NOTIFY_SOCKET" => &mut variables.notify_socket,
                "WATCHDOG_USEC" => &mut variables.watchdog_usec,
                "WATCHDOG_PID" => &mut variables.watchdog_pid,
                _ => continue,
            };
            *place = Some(value);
        }
        let own_pid = std::process::id().to_string();
        let notifier = variables.notifier(&own_pid);
        let is_own = variables.listen_pid.as_ref() == Some(&own_pid);
        let sockets = if is_own { variables.sockets()? } else { vec![] };
        Ok(Self { notifier, sockets })
    }
}

/// The variables as text.
#[derive(Default)]
struct SupervisorVariables {
    listen_fds: Option<String>,
    listen_pid: Option<String>,
    listen_names: Option<String>,
    notify_socket: Option<String>,
    watchdog_usec: Option<String>,
    watchdog_pid: Option<String>,
}

impl SupervisorVariables {
    fn notifier(&self, own_pid: &str) -> Notifier {
        let address = self.notify_socket.as_deref().and_then(|text| match text.strip_prefix('@') {
            Some(name) => SocketAddr::from_abstract_name(name).ok(),
            None => SocketAddr::from_pathname(text).ok(),
        });
        let is_own = self.watchdog_pid.as_ref().is_none_or(|pid| pid == own_pid);
        let micros =
            self.watchdog_usec.as_ref().filter(|_| is_own).and_then(|text| text.parse().ok());
        let watchdog = micros.filter(|micros| *micros > 0).map(Duration::from_micros);
        Notifier { address, watchdog }
    }

    fn sockets(&self) -> anyhow::Result<Vec<(String, InheritedSocket)>> {
        let count: usize = self.listen_fds.as_ref().and_then(|text| text.parse().ok()).unwrap_or(0);
        if count > SOCKETS_MAX {
            bail!("LISTEN_FDS={count}: at most {SOCKETS_MAX} sockets are accepted");
        }
        let mut inherited = ListenFd::from_env();
        let mut names = self.listen_names.as_deref().unwrap_or_default().split(':');
        let mut sockets = Vec::new();
        for at in 0..count {
            let name = names.next().unwrap_or_default().to_owned();
            let socket = take_socket(&mut inherited, at);
            let socket = socket.with_context(|| format!("socket {at} ({name:?}) of LISTEN_FDS"))?;
            sockets.push((name, socket));
        }
        Ok(sockets)
    }
}

fn take_socket(inherited: &mut ListenFd, at: usize) -> io::Result<InheritedSocket> {
    let not_found = || io::Error::from(io::ErrorKind::NotFound);
    if let Ok(listener) = inherited.take_tcp_listener(at) {
        return listener.map(InheritedSocket::Tcp).ok_or_else(not_found);
    }
    inherited.take_unix_listener(at)?.map(InheritedSocket::Unix).ok_or_else(not_found)
}

impl Notifier {
    /// The node reads its store, which may take longer than systemd waits for a start. Keeps it
    /// waiting as long as it is polled.
    pub(crate) async fn keep_starting(&self) -> Infallible {
        let micros = (START_INTERVAL * 6).as_micros();
        loop {
            self.send(&format!("STATUS=reading the store\nEXTEND_TIMEOUT_USEC={micros}\n"));
            tokio::time::sleep(START_INTERVAL).await;
        }
    }

    /// The node serves; `status` is text for people.
    pub(crate) fn ready(&self, status: &str) {
        self.send(&format!("READY=1\nSTATUS={}\n", status.replace('\n', "; ")));
    }

    /// The node reads its settings again; [`Self::ready`] follows.
    fn reloading(&self) {
        let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
        let micros = i128::from(now.tv_sec) * 1_000_000 + i128::from(now.tv_nsec) / 1000;
        self.send(&format!("RELOADING=1\nMONOTONIC_USEC={micros}\n"));
    }

    /// Has systemd keep a listening socket while the node restarts, if the unit has
    /// `FileDescriptorStoreMax=`. Clients that connect then wait instead of being refused.
    pub(crate) fn keep_socket(&self, name: &str, socket: &TcpListener) {
        let text = format!("FDSTORE=1\nFDNAME={name}\n");
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        let descriptors = [socket.as_fd()];
        control.push(SendAncillaryMessage::ScmRights(&descriptors));
        self.send_with(&text, &mut control);
    }

    /// Has systemd close the sockets that it keeps under a name.
    pub(crate) fn forget_sockets(&self, name: &str) {
        self.send(&format!("FDSTOREREMOVE=1\nFDNAME={name}\n"));
    }

    /// The node stops, within its grace period.
    pub(crate) fn stopping(&self, grace: Duration) {
        let mut text = "STOPPING=1\nSTATUS=draining\n".to_owned();
        let _ = writeln!(text, "EXTEND_TIMEOUT_USEC={}", (grace + STOP_EXTRA_TIME).as_micros());
        self.send(&text);
    }

    /// Sends the notifications of a running node as long as it is polled.
    pub(crate) async fn run(self, hangup: Signal) {
        join(self.clone().keep_alive(), self.report_reloads(hangup)).await;
    }

    /// Sends the watchdog's notifications.
    async fn keep_alive(self) {
        let Some(watchdog) = self.watchdog else { return };
        // Half the timeout, as sd_watchdog_enabled(3) recommends, but not so often that it costs
        // CPU time.
        let mut beat = tokio::time::interval((watchdog / 2).max(WATCHDOG_INTERVAL_MIN));
        loop {
            beat.tick().await;
            self.send("WATCHDOG=1\n");
        }
    }

    /// Reports each reload. A reload takes a moment and settings that are wrong change nothing, so
    /// this waits for no result.
    async fn report_reloads(self, mut hangup: Signal) {
        while hangup.recv().await.is_some() {
            self.reloading();
            self.ready("serving");
        }
    }

    fn send(&self, text: &str) {
        self.send_with(text, &mut SendAncillaryBuffer::default());
    }

    fn send_with(&self, text: &str, control: &mut SendAncillaryBuffer<'_, '_, '_>) {
        let Some(address) = &self.address else { return };
        let sent = UnixDatagram::unbound().and_then(|socket| {
            socket.set_nonblocking(true)?;
            socket.connect_addr(address)?;
            let text = [IoSlice::new(text.as_bytes())];
            Ok(rustix::net::sendmsg(&socket, &text, control, SendFlags::empty())?)
        });
        if let Err(error) = sent {
            tracing::debug!(%error, "notifying systemd failed");
        }
    }
}

/// Time that a stop takes beside the grace period.
const STOP_EXTRA_TIME: Duration = Duration::from_secs(10);
/// Between two notifications of a start that takes long.
const START_INTERVAL: Duration = Duration::from_secs(10);
/// The shortest time between two watchdog notifications.
const WATCHDOG_INTERVAL_MIN: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use super::*;

    fn supervisor_from(variables: &[(&str, &str)]) -> Supervisor {
        let variables = variables.iter().map(|(name, value)| ((*name).into(), (*value).into()));
        Supervisor::from_environment(variables).unwrap()
    }

    #[test]
    fn what_was_meant_for_another_process_is_not_taken() {
        let pid = std::process::id().to_string();
        let none = supervisor_from(&[]);
        assert!(none.sockets.is_empty() && none.notifier.address.is_none());
        for pid in ["1", "", "x"] {
            let other = supervisor_from(&[("LISTEN_FDS", "1"), ("LISTEN_PID", pid)]);
            assert!(other.sockets.is_empty(), "{pid}");
        }
        let watched = |pid: &str| {
            let supervisor =
                supervisor_from(&[("WATCHDOG_USEC", "3000000"), ("WATCHDOG_PID", pid)]);
            supervisor.notifier.watchdog
        };
        assert_eq!(watched("1"), None);
        assert_eq!(watched(&pid), Some(Duration::from_secs(3)));
    }

    #[test]
    fn the_supervisor_hears_what_it_is_told() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let supervisor = UnixDatagram::bind(&path).unwrap();
        let notifier = supervisor_from(&[("NOTIFY_SOCKET", path.to_str().unwrap())]).notifier;
        notifier.ready("serving\nhere");
        notifier.reloading();
        notifier.stopping(Duration::from_secs(1));
        let heard = || {
            let mut bytes = [0; 200];
            let length = supervisor.recv(&mut bytes).unwrap();
            String::from_utf8_lossy(&bytes[..length]).into_owned()
        };
        assert_eq!(heard(), "READY=1\nSTATUS=serving; here\n");
        assert!(heard().starts_with("RELOADING=1\nMONOTONIC_USEC="));
        assert_eq!(heard(), "STOPPING=1\nSTATUS=draining\nEXTEND_TIMEOUT_USEC=11000000\n");
    }
}
