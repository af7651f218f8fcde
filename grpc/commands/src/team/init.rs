//! `ringforge init`: writes the configuration of a node with TLS, roles and an administrator.

use crate::{
    output,
    team::{
        PRIVATE_FILE_MODE, create_private_directory,
        members::{ADMIN_ROLE, new_invitation},
    },
};
use anyhow::{Context, ensure};
use clap::ValueHint;
use config::{
    NodeSettings, SettingsFlags,
    arguments::{CONFIG_FILE_NAME, INSTALLED_CONFIG, LOCAL_CONFIG_DIRECTORY},
    text::shell_word,
};
use net::{
    auth::{TokenLine, invitation::Invitation, new_token},
    tls::{
        Tls,
        issuer::{create_certificates, parse_host},
    },
};
use serde_json::json;
use std::{
    fs::{self, File},
    io::Write,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::unix::fs::OpenOptionsExt,
    path::{self, Path, PathBuf},
    time::SystemTime,
};

pub(super) const CA_KEY_FILE: &str = "ca.key";
const DEFAULT_PORT: u16 = 8980;

/// The arguments of `ringforge init`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: ringforge init --host cache.example\n\
    Prints the administrator's invitation on standard output. Overwrites no file.")]
pub(crate) struct InitArguments {
    /// DNS name or IP address by which clients reach the node; repeat it for each
    #[arg(long, value_name = "NAME", required = true, value_parser = parse_host)]
    host: Vec<String>,
    /// Directory for the files
    #[arg(
        long,
        value_name = "DIR",
        default_value = LOCAL_CONFIG_DIRECTORY,
        value_hint = ValueHint::DirPath
    )]
    directory: PathBuf,
    /// Address to listen on [default: port 8980 of all addresses]
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// Your own certificate with its chain (PEM), instead of one from a new CA
    #[arg(long, value_name = "FILE", requires = "key", value_hint = ValueHint::FilePath)]
    certificate: Option<PathBuf>,
    /// Private key of that certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "certificate", value_hint = ValueHint::FilePath)]
    key: Option<PathBuf>,
}

/// Removes what it has created, unless the command succeeds.
struct NewFiles {
    directory: PathBuf,
    is_new_directory: bool,
    files: Vec<PathBuf>,
    is_kept: bool,
}

impl NewFiles {
    fn in_directory(directory: &Path) -> anyhow::Result<Self> {
        let directory = path::absolute(directory)?;
        ensure!(directory.to_str().is_some(), "the directory's path is not UTF-8");
        let is_new_directory = !directory.exists();
        create_private_directory(&directory)?;
        Ok(Self { directory, is_new_directory, files: Vec::new(), is_kept: false })
    }

    fn write(&mut self, name: &str, content: &str) -> anyhow::Result<PathBuf> {
        let path = self.directory.join(name);
        ensure!(
            path.symlink_metadata().is_err(),
            "{} exists, so nothing was changed: move it away, or choose another --directory",
            path.display()
        );
        let failed = || format!("can't write {}", path.display());
        let file = File::options().write(true).create_new(true).mode(PRIVATE_FILE_MODE).open(&path);
        let mut file = file.with_context(failed)?;
        self.files.push(path.clone());
        file.write_all(content.as_bytes()).and_then(|()| file.sync_all()).with_context(failed)?;
        Ok(path)
    }
}

impl Drop for NewFiles {
    fn drop(&mut self) {
        if !self.is_kept {
            // The command already fails with the first error.
            self.files.iter().for_each(|file| drop(fs::remove_file(file)));
            let _ = self.is_new_directory.then(|| fs::remove_dir(&self.directory));
        }
    }
}

pub(crate) fn run(arguments: &InitArguments) -> anyhow::Result<()> {
    ensure!(
        arguments.listen.is_none_or(|address| address.port() != 0),
        "--listen needs a fixed port, because invitations contain it"
    );
    let mut files = NewFiles::in_directory(&arguments.directory)?;
    let invitation = write_files(arguments, &mut files)?;
    output::print_text(&format!("{invitation}\n"))?;
    files.is_kept = true;
    let config = files.directory.join(CONFIG_FILE_NAME);
    let start = match &*arguments.directory {
        directory if directory == Path::new(LOCAL_CONFIG_DIRECTORY) => "ringforge serve".to_owned(),
        _ if config == Path::new(INSTALLED_CONFIG) => "systemctl restart ringforge".to_owned(),
        _ => format!("ringforge serve --config {}", shell_word(&config.to_string_lossy())),
    };
    output::print_message(&format!(
        "wrote {}; start the node with `{start}`\n\
         the invitation above is the administrator's, and is not shown again: use it with \
         `ringforge login`",
        config.display()
    ));
    Ok(())
}

fn write_files(arguments: &InitArguments, files: &mut NewFiles) -> anyhow::Result<Invitation> {
    let hosts = &arguments.host;
    let (certificate, key) = match (&arguments.certificate, &arguments.key) {
        (Some(certificate), Some(key)) => (path::absolute(certificate)?, path::absolute(key)?),
        _ => (files.directory.join("node.pem"), files.directory.join("node.key")),
    };
    let listen = arguments.listen.unwrap_or_else(|| default_address(hosts));
    let tokens = files.directory.join("tokens");
    let config =
        files.write(CONFIG_FILE_NAME, &config_text(listen, &certificate, &key, &tokens))?;
    if files.is_new_directory {
        files.write(".gitignore", "*\n")?;
    }
    if arguments.certificate.is_none() {
        let made = create_certificates(hosts, SystemTime::now())?;
        files.write("ca.pem", &made.ca)?;
        files.write(CA_KEY_FILE, &made.ca_key)?;
        files.write("node.pem", &made.chain)?;
        files.write("node.key", &made.key)?;
    }
    let token = new_token()?;
    files.write("tokens", &format!("{}\n", TokenLine::new("admin", Some(ADMIN_ROLE), &token)))?;

    let settings = NodeSettings::load(Some(&config), SettingsFlags::default(), std::iter::empty())?;
    let (tls, _) = Tls::open(settings.tls.as_ref().context("the configuration has no TLS")?)?;
    for host in hosts {
        let is_valid = tls.current_configs().identity.is_valid_for(host);
        ensure!(is_valid, "{} is not valid for {host}", certificate.display());
    }
    let host = hosts.first().context("--host is required")?;
    let host = if host.contains(':') { format!("[{host}]") } else { host.clone() };
    let url = format!("grpcs://{host}:{}", listen.port());
    new_invitation(&settings, Some(&url), token)
}

fn default_address(hosts: &[String]) -> SocketAddr {
    let has_ipv6 = hosts.iter().any(|host| host.contains(':'));
    let all: IpAddr =
        if has_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    SocketAddr::new(all, DEFAULT_PORT)
}

fn config_text(listen: SocketAddr, certificate: &Path, key: &Path, tokens: &Path) -> String {
    // A JSON string is valid YAML.
    let [certificate, key, tokens] =
        [certificate, key, tokens].map(|path| json!(path.to_string_lossy()));
    format!(
        r#"# `ringforge config reference` describes every setting.
server:
  listen: "{listen}"
  pages: true
tls:
  certificate: {certificate}
  key: {key}
auth:
  # `ringforge invite` and `ringforge revoke` change this file.
  tokens: {tokens}
  # The roles of invitations. Only callers with `write` can put their own results into the cache.
  grants:
    - "role:admin * all"
    - "role:ci * read+write+execute"
    - "role:developer * read+write_cas+execute"
    - "role:reader * read"
"#
    )
}
