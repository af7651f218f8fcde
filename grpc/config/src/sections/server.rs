//! Section `server`: the gRPC listener and the limits on requests. Section `http`: the HTTP cache.

use base::reapi::paths::RESERVED_SEGMENTS;
use std::{net::SocketAddr, path::PathBuf, time::Duration};

use serde::{Deserialize, Deserializer, de::Error as _};

use crate::{
    sections::{
        DAY, GIB, KIB, MIB, MILLION, SettingResult, address, check_counts, check_periods,
        check_sizes, invalid_setting, optional_address,
    },
    tree::units::{AutoBool, Size},
};

/// Instance names in one list.
const INSTANCES_MAX: usize = 1000;
/// Bytes of one instance name, as for a host name.
const INSTANCE_NAME_BYTES_MAX: usize = 253;
/// Bytes of the path of a socket (unix(7)).
const SOCKET_PATH_BYTES_MAX: usize = 107;
/// Well below the timer tick of a data core, so that an idle core sleeps.
const BUSY_POLL_MAX: Duration = Duration::from_millis(5);

/// The gRPC listener, and the limits on one request.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServerSettings {
    /// Address to listen on; port 0 lets the kernel choose.
    #[serde(deserialize_with = "address")]
    pub listen: SocketAddr,
    /// Whether that address serves the pages too; `None` = if it is a loopback address.
    #[serde(deserialize_with = "auto_bool")]
    pub pages: Option<bool>,
    /// Path of a unix socket to listen on as well.
    pub unix: Option<PathBuf>,
    /// Mode of that socket's file.
    #[serde(deserialize_with = "file_mode")]
    pub unix_mode: u32,
    /// How the data cores wait for sockets and files.
    pub io_backend: IoBackendSetting,
    /// How long a data core under load polls for events before it sleeps.
    pub busy_poll: Duration,
    /// Open connections of the whole node; 0 = by its data cores.
    pub connections_max: usize,
    /// After this time clients are asked to reconnect; zero = never.
    pub connection_age_max: Duration,
    /// Open HTTP/2 streams of one connection.
    pub streams_max: u32,
    /// Bytes of the headers of one request.
    pub header_bytes_max: u32,
    /// Bytes of one request message; larger than `batch_bytes_max`.
    pub message_bytes_max: usize,
    /// Bytes of the blobs in one batch, together.
    pub batch_bytes_max: usize,
    /// Digests in one FindMissingBlobs.
    pub find_missing_digests_max: usize,
    /// Instance names that are served; empty = all.
    pub instances: Vec<String>,
    /// How long a stopping node waits for running work.
    pub grace: Duration,
    /// How long the disk may take for a write; zero = any time.
    pub stall_timeout: Duration,
}

fn auto_bool<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<bool>, D::Error> {
    AutoBool::deserialize(deserializer).map(|AutoBool(choice)| choice)
}

/// Values of `server.io_backend`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IoBackendSetting {
    /// io_uring if the process may use it, otherwise epoll.
    Auto,
    /// The node refuses to start without io_uring.
    IoUring,
    /// The node makes no io_uring call.
    Epoll,
    /// glommio's executor, which needs io_uring.
    Glommio,
}

impl ServerSettings {
    pub fn validate(&self) -> SettingResult<()> {
        check_sizes(&[
            ("message_bytes_max", self.message_bytes_max as u64, 64 * KIB..=GIB),
            ("batch_bytes_max", self.batch_bytes_max as u64, KIB..=GIB),
            ("header_bytes_max", self.header_bytes_max.into(), KIB..=MIB),
        ])?;
        if self.batch_bytes_max >= self.message_bytes_max {
            let message = Size(self.message_bytes_max as u64);
            let expected = format!("less than server.message_bytes_max, which is {message}");
            return Err(invalid_setting("batch_bytes_max", expected)
                .conflicts_with("server.message_bytes_max"));
        }
        check_counts(&[
            ("connections_max", self.connections_max as u64, 0..=MILLION),
            ("streams_max", self.streams_max.into(), 1..=100_000),
            ("find_missing_digests_max", self.find_missing_digests_max as u64, 1..=10 * MILLION),
        ])?;
        check_periods(&[
            ("busy_poll", self.busy_poll, Duration::ZERO..=BUSY_POLL_MAX),
            ("grace", self.grace, Duration::ZERO..=DAY),
            ("stall_timeout", self.stall_timeout, Duration::ZERO..=DAY),
        ])?;
        if self.io_backend == IoBackendSetting::Glommio && !self.busy_poll.is_zero() {
            return Err(invalid_setting("busy_poll", "0s, because server.io_backend is glommio")
                .conflicts_with("server.io_backend"));
        }
        let age = self.connection_age_max;
        if !age.is_zero() && !(Duration::from_secs(1)..=30 * DAY).contains(&age) {
            return Err(invalid_setting("connection_age_max", "1s to 30d, or 0s for no limit"));
        }
        let path = self.unix.as_deref().map_or(&[][..], |path| path.as_os_str().as_encoded_bytes());
        if path.len() > SOCKET_PATH_BYTES_MAX || path.contains(&0) {
            let expected = format!("a path of at most {SOCKET_PATH_BYTES_MAX} bytes (unix(7))");
            return Err(invalid_setting("unix", expected));
        }
        self.validate_instances()
    }

    fn validate_instances(&self) -> SettingResult<()> {
        let is_name = |name: &String| {
            name.len() <= INSTANCE_NAME_BYTES_MAX
                && !name.split('/').any(|segment| RESERVED_SEGMENTS.contains(&segment))
                && !name.chars().any(char::is_control)
        };
        if self.instances.len() <= INSTANCES_MAX && self.instances.iter().all(is_name) {
            return Ok(());
        }
        let expected = format!(
            "at most {INSTANCES_MAX} names of at most {INSTANCE_NAME_BYTES_MAX} bytes, none with \
             a segment {}",
            RESERVED_SEGMENTS.join(", ")
        );
        Err(invalid_setting("instances", expected))
    }
}

fn file_mode<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    let mode = u32::from_str_radix(&String::deserialize(deserializer)?, 8).ok();
    let expected = || D::Error::custom("an octal file mode, like 0660");
    mode.filter(|mode| *mode <= 0o777).ok_or_else(expected)
}

/// The HTTP cache.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HttpSettings {
    /// Its address; `None` = no HTTP cache.
    #[serde(deserialize_with = "optional_address")]
    pub listen: Option<SocketAddr>,
}
