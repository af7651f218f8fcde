//! The configured devices: finds them at startup, and reports which ones actions may request.

use crate::startup_report::StartupReport;
use action::devices::OfferedDevices;
use config::SandboxSettings;

/// Looks for the devices, and reports them if there are any.
///
/// # Errors
/// As [`find_devices`].
pub(crate) fn report_devices(
    report: &mut StartupReport,
    settings: &SandboxSettings,
) -> anyhow::Result<OfferedDevices> {
    let devices = find_devices(settings)?;
    if !settings.devices.is_empty() {
        report.add("devices", devices.summary());
    }
    Ok(devices)
}

/// Looks for the devices.
///
/// # Errors
/// A line for each entry of the settings without a device that actions can use.
pub(crate) fn find_devices(settings: &SandboxSettings) -> anyhow::Result<OfferedDevices> {
    OfferedDevices::find(&settings.devices).map_err(anyhow::Error::msg)
}
