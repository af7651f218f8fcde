//! Downloads a directory of a git repository over HTTP (gitprotocol-v2):
//!
//! 1. Ask the server whether it speaks this protocol, and follow it to where the repository is.
//! 2. Find the commit of a branch or tag.
//! 3. Receive a pack with this commit alone, without those before it.
//! 4. Store its files and directories.

mod pack;
mod packet;
mod tree;

pub(crate) use crate::assets::git::{pack::ObjectId, tree::parse_id};

use crate::assets::{
    git::{
        packet::{DELIMITER, FLUSH, Packet, PacketReader, packet, server_error},
        tree::{StoredTree, TreeError, store_tree},
    },
    origin::{OriginClient, OriginError, OriginRequest},
    received_content::ReceivedContent,
};
use bytes::Buf;
use engine::{
    digest::DigestFunction,
    store::{Store, blob::BlobError},
};
use http::{
    HeaderMap, HeaderValue, StatusCode,
    header::{ACCEPT, CONTENT_TYPE},
};
use reqwest::{Response, Url};
use tokio::{sync::Semaphore, task::spawn_blocking};

/// Lines of an answer before what was asked for.
const LINES_MAX: usize = 10_000;
/// One commit is unpacked at a time, for its largest files are in memory.
static UNPACKING: Semaphore = Semaphore::const_new(1);

/// The commit whose files are wanted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Revision {
    Commit(ObjectId),
    /// The first of these names that there is.
    Named(Vec<String>),
}

/// A repository, as far as it is found.
pub(crate) struct Repository<'a> {
    client: &'a OriginClient,
    url: Url,
    /// Headers of the client, for this host only.
    client_headers: HeaderMap,
    /// The content is verified by the id of its commit.
    is_verified: bool,
}

impl<'a> Repository<'a> {
    /// # Errors
    /// There is no repository, or its server speaks an older protocol.
    pub(crate) async fn find(
        client: &'a OriginClient,
        (url, client_headers): (&Url, &HeaderMap),
        is_verified: bool,
    ) -> Result<Self, OriginError> {
        let mut service = url.clone();
        service.set_path(&format!("{}/info/refs", url.path().trim_end_matches('/')));
        service.set_query(Some("service=git-upload-pack"));
        let headers = protocol_headers();
        let request = OriginRequest { url: &service, client_headers, headers, is_verified };
        let response = client.get(&request).await?;
        let mut found = response.url().clone();
        let path = found.path().strip_suffix("/info/refs").map(str::to_owned);
        let mut packets = PacketReader::new(expect_ok(client, response)?);
        for _ in 0..4 {
            match packets.next().await? {
                Packet::Line(line) if line.trim_ascii() == b"version 2" => {
                    let Some(path) = path else { break };
                    found.set_path(&path);
                    found.set_query(None);
                    let is_same = found.origin() == url.origin();
                    let client_headers =
                        if is_same { client_headers.clone() } else { HeaderMap::new() };
                    if is_same {
                        // The response has its URL without them. Every URL with a host takes them.
                        let _ = found.set_username(url.username());
                        let _ = found.set_password(url.password());
                    }
                    return Ok(Self { client, url: found, client_headers, is_verified });
                }
                // Some servers name the service first.
                Packet::Line(line) if !line.starts_with(b"# service=") => break,
                _ => {}
            }
        }
        Err(OriginError::Repository("the server does not speak version 2 of git's protocol".into()))
    }

    /// Sends a command, and returns its answer.
    async fn call(&self, command: &str) -> Result<PacketReader, OriginError> {
        let mut url = self.url.clone();
        url.set_path(&format!("{}/git-upload-pack", self.url.path()));
        let mut headers = protocol_headers();
        let [sent, wanted] =
            ["application/x-git-upload-pack-request", "application/x-git-upload-pack-result"];
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(sent));
        headers.insert(ACCEPT, HeaderValue::from_static(wanted));
        let (client_headers, is_verified) = (&self.client_headers, self.is_verified);
        let request = OriginRequest { url: &url, client_headers, headers, is_verified };
        let response = self.client.post(&request, command.to_owned()).await?;
        Ok(PacketReader::new(expect_ok(self.client, response)?))
    }

    /// # Errors
    /// `NoRevision`, `Repository`, `Connection`.
    pub(crate) async fn commit(&self, revision: &Revision) -> Result<ObjectId, OriginError> {
        let names = match revision {
            Revision::Commit(id) => return Ok(*id),
            Revision::Named(names) => names,
        };
        let prefixes = names.iter().map(|name| packet(&format!("ref-prefix {name}")));
        let prefixes: String = prefixes.collect();
        let command = [&*packet("command=ls-refs"), DELIMITER, &packet("peel"), &prefixes, FLUSH];
        let mut packets = self.call(&command.concat()).await?;
        let mut found: Option<(usize, ObjectId)> = None;
        for _ in 0..LINES_MAX {
            let Packet::Line(line) = packets.next().await? else { break };
            let line = String::from_utf8_lossy(&line);
            let mut words = line.split_whitespace();
            let (Some(id), Some(name)) = (words.next(), words.next()) else { continue };
            let Some(at) = names.iter().position(|wanted| wanted == name) else { continue };
            // The commit of a tag that has a message.
            let commit = words.find_map(|word| word.strip_prefix("peeled:")).unwrap_or(id);
            if let Some(commit) = parse_id(commit)
                && found.is_none_or(|(best, _)| at < best)
            {
                found = Some((at, commit));
            }
        }
        let absent = || OriginError::NoRevision(format!("there is no {}", names.join(" and no ")));
        found.map(|(_, commit)| commit).ok_or_else(absent)
    }

    /// Receives a pack with the files of a commit.
    ///
    /// # Errors
    /// `Repository`, `Connection`, `Store`.
    pub(crate) async fn receive_pack(
        &self,
        commit: &ObjectId,
        content: &mut ReceivedContent,
    ) -> Result<(), OriginError> {
        let want = packet(&format!("want {}", engine::digest::hex(commit)));
        let command = [&*packet("command=fetch"), DELIMITER, &packet("no-progress")];
        let rest = [&*packet("ofs-delta"), &packet("deepen 1"), &want, &packet("done"), FLUSH];
        let mut packets = self.call(&[command.concat(), rest.concat()].concat()).await?;
        let mut lines = 0;
        while packets.next().await? != Packet::Line("packfile\n".into()) {
            lines += 1;
            if lines > LINES_MAX {
                return Err(OriginError::Repository("the server sends no pack".to_owned()));
            }
        }
        while let Packet::Line(mut line) = packets.next().await? {
            // The first byte says what the others are: the pack, how far the server is, an error.
            match line.try_get_u8() {
                Ok(1) => content.add(line).await?,
                Ok(3) => return Err(server_error(&line)),
                _ => {}
            }
        }
        Ok(())
    }
}

/// Stores a directory of a commit whose pack has arrived.
///
/// # Errors
/// `Repository`, `NoRevision`, `Store`.
pub(crate) async fn unpack(
    pack: ReceivedContent,
    store: &Store,
    function: DigestFunction,
    (commit, directory): (ObjectId, String),
) -> Result<StoredTree, OriginError> {
    let pack = pack.finish(None).await?.into_file()?;
    let (store, turn) = (store.clone(), UNPACKING.acquire().await);
    let unpack = move || {
        // The thread goes on if nobody waits any more.
        let _turn = turn;
        store_tree(pack, &store, function, (&commit, &directory))
    };
    let stored = spawn_blocking(unpack).await;
    stored.map_err(|_| BlobError::Stopped)?.map_err(|error| match error {
        TreeError::Store(error) => error.into(),
        absent @ TreeError::NoDirectory(_) => OriginError::NoRevision(absent.to_string()),
        other => OriginError::Repository(other.to_string()),
    })
}

fn protocol_headers() -> HeaderMap {
    let version = HeaderValue::from_static("version=2");
    HeaderMap::from_iter([(http::HeaderName::from_static("git-protocol"), version)])
}

fn expect_ok(client: &OriginClient, response: Response) -> Result<Response, OriginError> {
    match response.status() {
        StatusCode::OK => Ok(response),
        _ => Err(client.status_error(&response)),
    }
}
