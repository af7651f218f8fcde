//! The sections of the settings, one struct each. The file is read straight into them, and each
//! part of the node takes its own section.
//!
//! A number takes a size if its key has the word `bytes`, like `segment_bytes`, and a count
//! otherwise; `Duration` takes a duration, `f64` a ratio, and a pair takes `NAME=VALUE`. An empty
//! text is `None`. Further constraints are in each section's `validate`.

pub(crate) mod assets;
pub(crate) mod auth;
pub(crate) mod builds;
pub(crate) mod cluster;
pub(crate) mod execution;
pub(crate) mod monitoring;
pub(crate) mod server;
pub(crate) mod store;
pub(crate) mod tls;
pub(crate) mod upstream;

use std::{
    fmt::Display,
    net::{SocketAddr, ToSocketAddrs},
    ops::RangeInclusive,
    time::Duration,
};

use serde::{Deserialize, Deserializer, de::Error as _};

use crate::tree::{
    error::InvalidSetting,
    units::{Period, Size},
};

pub(crate) const KIB: u64 = 1 << 10;
pub(crate) const MIB: u64 = 1 << 20;
pub(crate) const GIB: u64 = 1 << 30;
pub(crate) const TIB: u64 = 1 << 40;
pub(crate) const MILLION: u64 = 1_000_000;

pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const MINUTE: Duration = Duration::from_secs(60);
pub(crate) const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Entries of one list.
const LIST_ENTRIES_MAX: usize = 1000;

pub(crate) type SettingResult<T> = Result<T, InvalidSetting>;

pub(crate) fn invalid_setting(key: &str, expected: impl Into<String>) -> InvalidSetting {
    InvalidSetting::new(expected).in_section(key)
}

/// Checks the length of a list.
pub(crate) fn check_list<T>(key: &str, list: &[T]) -> SettingResult<()> {
    if list.len() <= LIST_ENTRIES_MAX {
        return Ok(());
    }
    Err(invalid_setting(key, format!("at most {LIST_ENTRIES_MAX} entries")))
}

/// Checks counts: key, value and range of each.
pub(crate) fn check_counts(counts: &[(&str, u64, RangeInclusive<u64>)]) -> SettingResult<()> {
    counts.iter().try_for_each(|(key, value, range)| check_range(key, value, range))
}

/// Checks sizes in bytes: key, value and range of each.
pub(crate) fn check_sizes(sizes: &[(&str, u64, RangeInclusive<u64>)]) -> SettingResult<()> {
    sizes.iter().try_for_each(|(key, value, range)| {
        check_range(key, &Size(*value), &(Size(*range.start())..=Size(*range.end())))
    })
}

/// Checks durations: key, value and range of each.
pub(crate) fn check_periods(
    periods: &[(&str, Duration, RangeInclusive<Duration>)],
) -> SettingResult<()> {
    periods.iter().try_for_each(|(key, value, range)| {
        check_range(key, &Period(*value), &(Period(*range.start())..=Period(*range.end())))
    })
}

fn check_range<T: PartialOrd + Display>(
    key: &str,
    value: &T,
    range: &RangeInclusive<T>,
) -> SettingResult<()> {
    if range.contains(value) {
        return Ok(());
    }
    Err(invalid_setting(key, format!("{} to {}", range.start(), range.end())))
}

/// Reads `HOST:PORT` and resolves the host.
fn address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SocketAddr, D::Error> {
    parse_address(&String::deserialize(deserializer)?).map_err(D::Error::custom)
}

/// As [`address`]; an empty text is `None`.
fn optional_address<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<SocketAddr>, D::Error> {
    match String::deserialize(deserializer)?.as_str() {
        "" => Ok(None),
        text => parse_address(text).map(Some).map_err(D::Error::custom),
    }
}

fn parse_address(text: &str) -> Result<SocketAddr, String> {
    const EXPECTED: &str = "HOST:PORT, like 127.0.0.1:8980 or [::1]:8980";
    let host = text.rsplit_once(':').map(|(host, _)| host).filter(|host| !host.is_empty());
    // Text with colons outside brackets would be split at the wrong one.
    if host.is_none_or(|host| host.contains(':') && !host.starts_with('[')) {
        return Err(EXPECTED.to_owned());
    }
    let addresses: Vec<_> =
        text.to_socket_addrs().map_err(|error| format!("{EXPECTED} ({error})"))?.collect();
    // `localhost` is both IPv4 and IPv6; clients that use 127.0.0.1 must find the node.
    let first = addresses.iter().find(|address| address.is_ipv4()).or(addresses.first());
    first.copied().ok_or_else(|| format!("{EXPECTED} (the host name does not resolve)"))
}
