//! `ringforge check`: looks for errors in the settings and the files that they name, as a start
//! would. It opens no store and no socket, and asks no other machine.

pub(crate) mod auth;
pub mod io_backend;
pub mod machine;
pub mod sandbox;

use crate::{devices, images, join};
use anyhow::Context;
use config::{NodeSettings, SettingsErrors};
use net::{auth::credential_file_errors, tls::Tls, traces};
use std::{collections::HashMap, os::unix::fs::MetadataExt};

/// One part of a node by name, and the result of its check.
pub(crate) type PartResult = (&'static str, anyhow::Result<String>);

/// Checks all parts; one line for each part whose settings are more than defaults.
///
/// # Errors
/// All errors, one a line.
pub fn check_settings(settings: &NodeSettings) -> anyhow::Result<String> {
    let file = settings.file.iter().map(|file| format!("settings  {}", file.display()));
    let (mut lines, mut errors) = (file.collect::<Vec<_>>(), Vec::new());
    for (name, result) in check_parts(settings) {
        match result {
            Ok(text) => lines.push(format!("{name}  {text}")),
            Err(error) => errors.push(format!("{error:#}")),
        }
    }
    errors.extend(settings.check_listener_addresses().err().map(|error| error.to_string()));
    errors.extend(find_disk_alias(settings));
    let ignored = settings.ignored_variables.iter().map(|text| format!("variables  {text}"));
    lines.extend(ignored);
    lines.extend(settings.obsolete_settings().iter().map(|text| format!("obsolete  {text}")));
    lines.extend(settings.cluster.secret_warning().map(|text| format!("warning  {text}")));
    // Several parts may need the same file.
    errors.dedup();
    anyhow::ensure!(errors.is_empty(), errors.join("\n"));
    Ok(lines.join("\n"))
}

/// The errors in the settings, and those in the files that the valid ones name. A part of the node
/// is left out if one of its settings is invalid.
pub fn all_errors(errors: &SettingsErrors) -> anyhow::Error {
    let mut lines = vec![errors.to_string()];
    let is_checked = |part: &str| {
        let mut sections = sections_of_part(part).iter();
        !sections.any(|section| errors.all.iter().any(|error| error.is_in_section(section)))
    };
    let settings = errors.valid_settings.as_deref();
    for (part, result) in settings.map(check_parts).unwrap_or_default() {
        if let Err(error) = result
            && is_checked(part)
        {
            lines.push(format!("{error:#}"));
        }
    }
    lines.dedup();
    anyhow::Error::msg(lines.join("\n"))
}

fn find_disk_alias(settings: &NodeSettings) -> Option<String> {
    let mut paths = HashMap::new();
    settings.store.all_disks().into_iter().find_map(|disk| {
        let directory = disk.path.metadata().ok()?;
        let other = paths.insert((directory.dev(), directory.ino()), disk.path.clone())?;
        let [one, other] = [disk.path.display(), other.display()];
        Some(format!("{one} and {other} are the same disk (store.disks)"))
    })
}

/// The sections of the settings that decide about a part.
fn sections_of_part(part: &str) -> &'static [&'static str] {
    match part {
        "images" | "devices" | "secrets" => &["execution", "sandbox"],
        "backing" => &["backing"],
        "traces" => &["traces"],
        _ => &["auth", "cluster", "http", "server", "tls"],
    }
}

/// Checks each part separately, so that one error does not hide another.
pub fn check_parts(settings: &NodeSettings) -> Vec<PartResult> {
    let tls = settings.tls.as_ref().map(Tls::open).transpose().context("tls");
    let mut results = match &tls {
        Ok(tls) => check_listeners(settings, tls.as_ref().map(|(tls, _)| tls)),
        Err(_) => Vec::new(),
    };
    if let Err(error) = tls {
        results.push(("serving", Err(error)));
    }
    results.extend(check_callers(settings));
    let has_images =
        !settings.sandbox.images.is_empty() || !settings.sandbox.image_registries.is_empty();
    if settings.execution_off_reason().is_none() && has_images {
        results.push(("images", images::check_images(&settings.sandbox)));
    }
    if settings.execution_off_reason().is_none() && !settings.sandbox.devices.is_empty() {
        let found = devices::find_devices(&settings.sandbox);
        results.push(("devices", found.map(|found| found.summary())));
    }
    if let (None, Some(directory)) = (settings.execution_off_reason(), &settings.execution.secrets)
    {
        results.push((
            "secrets",
            super::action_secrets::check_directory(directory, &settings.sandbox),
        ));
    }
    if !settings.backing.url.is_empty() {
        results.push(("backing", upstream_name(settings)));
    }
    if !settings.traces.endpoint.is_empty() {
        results.push(("traces", traces_target_name(settings)));
    }
    results
}

/// Where clients and other nodes reach this one.
fn check_listeners(settings: &NodeSettings, tls: Option<&Tls>) -> Vec<PartResult> {
    let mut results = vec![("serving", Ok(super::serving_line(settings.server.listen, tls)))];
    if let Some(path) = &settings.server.unix {
        results.push(("serving", Ok(format!("unix:{}", path.display()))));
    }
    if let Some(address) = settings.http.listen {
        let scheme = if tls.is_some() { "https" } else { "http" };
        results.push(("http", Ok(format!("{scheme}://{address}"))));
    }
    if let Some(listen) = settings.cluster.listen {
        let identity = join::cluster_identity(settings, listen, settings.server.listen, tls);
        let endpoint = identity.map(|own| format!("peers reach this node as {}", own.endpoint));
        results.push(("cluster", endpoint));
    }
    results
}

/// Who may use the node. Each file of credentials is read, also after an error in another one.
fn check_callers(settings: &NodeSettings) -> Vec<PartResult> {
    let unusable = credential_file_errors(&settings.auth);
    if unusable.is_empty() {
        let tasks = auth::open_identities(settings).context("auth");
        return vec![("callers", tasks.map(|(_, tasks)| tasks.summary.to_string()))];
    }
    let errors = unusable.into_iter().map(anyhow::Error::from);
    let errors = errors.chain(auth::check_access_rules(settings).err());
    errors.map(|error| ("callers", Err(error.context("auth")))).collect()
}

fn traces_target_name(settings: &NodeSettings) -> anyhow::Result<String> {
    let target = traces::collector_target(&settings.traces)?;
    Ok(target.map_or_else(String::new, |target| target.name().to_owned()))
}

fn upstream_name(settings: &NodeSettings) -> anyhow::Result<String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let _inside = runtime.enter();
    let client =
        backends::open_upstream_client(&settings.backing, 0).context("the upstream cache")?;
    Ok(client.name().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use config::SettingsFlags;

    #[test]
    fn an_error_in_the_settings_hides_none_in_the_files_of_other_parts() {
        let file = tempfile::NamedTempFile::with_suffix(".yaml").unwrap();
        for (text, expected) in [
            (
                "log: {level: loud}\nauth: {tokens: /none/tokens, htpasswd: /none/passwords}\n\
                 sandbox: {images: [a=/none/image]}",
                &["`log.level`", "/none/tokens", "/none/passwords", "/none/image"][..],
            ),
            // Without its settings nobody knows what a part needs.
            (
                "server: {listen: '0.0.0.0:1'}\nauth: {token: /none/tokens}\n\
                 sandbox: {images: [a=/none/image], uid_first: 0}",
                &["`auth.token`", "`sandbox.uid_first`"],
            ),
        ] {
            std::fs::write(file.path(), text).unwrap();
            let settings =
                NodeSettings::load(Some(file.path()), SettingsFlags::default(), std::iter::empty());
            let errors = all_errors(&settings.unwrap_err()).to_string();
            assert_eq!(errors.lines().count(), expected.len(), "{errors}");
            for (line, expected) in errors.lines().zip(expected) {
                assert!(line.contains(expected), "{expected}: {errors}");
            }
        }
    }
}
