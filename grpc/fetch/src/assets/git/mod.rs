//! Downloads a directory of a git repository over HTTP:
//!
//! 1. Connect to the server ([`remote`]), and look up the ref that the [`revision`] names.
//! 2. Fetch a shallow pack, as deep as the revision reaches back from there.
//! 3. Servers do not expand abbreviated ids, and older ones serve only the tips of refs. Then fetch
//!    the history of all branches and tags instead, without files if the server can filter.
//! 4. Find the commit in the pack ([`history`]), and store its files and directories ([`tree`]).

mod history;
mod pack;
mod packet;
mod remote;
mod revision;
mod tree;

pub(crate) use crate::assets::git::revision::Revision;

use crate::assets::{
    git::{
        history::find_commit,
        pack::{ObjectId, Pack},
        remote::{Extent, Remote},
        tree::{TreeError, store_tree},
    },
    origin::{HeadersByUrl, OriginClient, OriginError},
    received_content::ReceivedContent,
};
use base::{
    blob_error::BlobError,
    digest::{Digest, DigestFunction},
};
use cache::{Cas, Counter};
use reqwest::Url;
use runtime::file_system::File;
use tokio::{sync::Semaphore, task::spawn_blocking};

/// One pack is read at a time, because its index and its largest files are in memory.
static UNPACKING: Semaphore = Semaphore::const_new(1);

/// Where packs are written while they arrive.
pub(crate) struct PackSpool<'a> {
    pub(crate) cas: &'a Cas,
    pub received_bytes: &'a Counter,
}

/// A repository, and the revision that is wanted of it.
pub(crate) struct Repository<'a> {
    remote: Remote<'a>,
    revision: Revision,
}

/// A pack, and how to find the wanted commit in it.
pub(crate) struct FetchedCommit {
    pack: File,
    /// The object where the revision starts; `None` for an abbreviated id.
    start: Option<ObjectId>,
    revision: Revision,
}

impl<'a> Repository<'a> {
    /// # Errors
    /// There is no repository at the URL.
    pub(crate) async fn find(
        client: &'a OriginClient,
        url: &Url,
        headers_for: HeadersByUrl<'a>,
        revision: Revision,
    ) -> Result<Self, OriginError> {
        let is_verified = revision.full_id().is_some();
        let remote = Remote::connect(client, url, headers_for, &revision.refs, is_verified).await?;
        Ok(Self { remote, revision })
    }

    /// Fetches a pack that contains the files of the revision.
    ///
    /// # Errors
    /// `NoRevision`, `Repository`, `Store`, and those of a request.
    pub(crate) async fn fetch_commit(
        &self,
        spool: &PackSpool<'_>,
    ) -> Result<FetchedCommit, OriginError> {
        let Self { remote, revision } = self;
        let start = match revision.full_id() {
            Some(id) => Some(id),
            None => remote.find_ref(&revision.refs).await?,
        };
        let fetched = |pack| FetchedCommit { pack, start, revision: revision.clone() };
        let absent = || TreeError::NoCommit(revision.text.clone()).into();
        if let Some(id) = start {
            let may_be_refused = revision.full_id().is_some() && !remote.serves_any_commit();
            match self.fetch(&[id], Extent::Depth(revision.parents.len() + 1), spool).await {
                // Servers refuse in many ways, some by closing the connection.
                Err(error) if may_be_refused && !matches!(error, OriginError::Store(_)) => {}
                result => return result.map(fetched),
            }
        } else if revision.id_prefix.is_none() {
            return Err(absent());
        }
        let tips = remote.tips().await?;
        if tips.is_empty() {
            return Err(absent());
        }
        // A server may support filters, but not this one.
        if remote.can_filter()
            && remote.serves_any_commit()
            && let Ok(commits) = self.fetch(&tips, Extent::CommitsOnly, spool).await
        {
            let id = fetched(commits).unpack(|_, commit| Ok(commit)).await?;
            let pack = self.fetch(&[id], Extent::Depth(1), spool).await?;
            let revision = Revision { parents: Vec::new(), ..revision.clone() };
            return Ok(FetchedCommit { pack, start: Some(id), revision });
        }
        self.fetch(&tips, Extent::Everything, spool).await.map(fetched)
    }

    async fn fetch(
        &self,
        wants: &[ObjectId],
        extent: Extent,
        spool: &PackSpool<'_>,
    ) -> Result<File, OriginError> {
        // The digest of a pack is not used.
        let function = DigestFunction::Blake3;
        let mut pack = ReceivedContent::begin(spool.cas, function, None, None).await?;
        let received = self.remote.fetch(wants, extent, &mut pack).await;
        spool.received_bytes.add(pack.length());
        received?;
        Ok(pack.finish(None).await?.upload.into_file()?)
    }
}

impl FetchedCommit {
    /// Stores a directory of the commit.
    pub(crate) async fn store(
        self,
        store: &Cas,
        function: DigestFunction,
        directory: String,
    ) -> Result<Digest, OriginError> {
        let store = store.clone();
        self.unpack(move |pack, id| store_tree(pack, &store, function, (&id, &directory))).await
    }

    /// Opens the pack and finds the commit, on a thread that may block.
    async fn unpack<T: Send + 'static>(
        self,
        read: impl FnOnce(Pack, ObjectId) -> Result<T, TreeError> + Send + 'static,
    ) -> Result<T, OriginError> {
        let turn = UNPACKING.acquire().await;
        let unpack = move || {
            // The thread goes on if the download times out.
            let _turn = turn;
            let mut pack = Pack::open(self.pack)?;
            let commit = find_commit(&mut pack, self.start, &self.revision)?;
            read(pack, commit)
        };
        Ok(spawn_blocking(unpack).await.map_err(|_| BlobError::Stopped)??)
    }
}

impl From<TreeError> for OriginError {
    fn from(error: TreeError) -> Self {
        match error {
            TreeError::Store(error) => error.into(),
            TreeError::NoCommit(_) | TreeError::NoDirectory(_) => {
                Self::NoRevision(error.to_string())
            }
            other => Self::Repository(other.to_string()),
        }
    }
}
