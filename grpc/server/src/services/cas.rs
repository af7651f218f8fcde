//! ContentAddressableStorage: lists directory trees. `chunks` answers for blobs as chunks;
//! `fast_path` finds, reads and writes them.

use crate::services::{ServiceContext, chunks};
use backends::execution_status::message_status;
use base::{
    blob_error::BlobError,
    digest::{Digest, DigestFunction},
    limits::Limits,
    reapi::message::{check_message_size, decode_message},
};
use cache::{Cas, action_cache::TreeLimits};
use futures_util::stream::{self, Stream, StreamExt};
use net::auth::{Permission, RequestHead};
use prost::Message;
use proto::reapi::{
    Directory, GetChunkMappingRequest, GetChunkMappingResponse, GetTreeRequest, GetTreeResponse,
    RegisterChunkMappingRequest, RegisterChunkMappingResponse, SpliceBlobRequest,
    SpliceBlobResponse, SplitBlobRequest, SplitBlobResponse,
    content_addressable_storage_server::ContentAddressableStorage,
};
use protocol::{
    error_status::blob_status,
    reapi::{parse_digest, parse_digest_function},
};
use std::{collections::HashSet, pin::Pin};
use tonic::{Request, Response, Status, Streaming};

#[derive(Clone)]
pub(crate) struct CasService {
    pub context: ServiceContext,
}

/// Directories in one message of GetTree. A client may ask for fewer.
const PAGE_DIRECTORIES_MAX: usize = 1000;
/// Files, directories and symlinks in one tree. The whole tree is in memory until its last page is
/// sent.
const TREE_ENTRIES_MAX: u64 = 1_000_000;
/// A page of GetTree ends after this many bytes.
const PAGE_BYTES_TARGET: usize = 1 << 20;

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl ContentAddressableStorage for CasService {
    async fn get_tree(
        &self,
        request: Request<GetTreeRequest>,
    ) -> Result<Response<ResponseStream<GetTreeResponse>>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let head = RequestHead::of(&metadata, &extensions);
        let blobs = self.context.cas_for(head, &request.instance_name, Permission::Read)?;
        let function = parse_digest_function(request.digest_function)?;
        let root = parse_digest(request.root_digest.as_ref(), function)?;
        let skip = parse_page_token(&request.page_token)?;
        let page_size = usize::try_from(request.page_size)
            .map_err(|_| Status::invalid_argument("page_size is negative"))?;
        let page =
            if page_size == 0 { PAGE_DIRECTORIES_MAX } else { page_size.min(PAGE_DIRECTORIES_MAX) };
        let directories = read_tree(&blobs, &self.context.limits, root, function).await?;
        if skip > directories.len() {
            return Err(Status::invalid_argument("page_token is past the end of the tree"));
        }
        let pages = split_into_pages(directories, skip, page);
        Ok(Response::new(stream::iter(pages).map(Ok).boxed()))
    }

    async fn split_blob(
        &self,
        request: Request<SplitBlobRequest>,
    ) -> Result<Response<SplitBlobResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let head = RequestHead::of(&metadata, &extensions);
        chunks::split_blob(&self.context, head, request).await.map(Response::new)
    }

    async fn splice_blob(
        &self,
        request: Request<SpliceBlobRequest>,
    ) -> Result<Response<SpliceBlobResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let head = RequestHead::of(&metadata, &extensions);
        chunks::splice_blob(&self.context, head, request).await.map(Response::new)
    }

    async fn get_chunk_mapping(
        &self,
        request: Request<GetChunkMappingRequest>,
    ) -> Result<Response<ResponseStream<GetChunkMappingResponse>>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let head = RequestHead::of(&metadata, &extensions);
        let list = chunks::find_or_make_chunks(&self.context, head, request).await?;
        Ok(Response::new(stream::iter(chunks::mapping_messages(list)).map(Ok).boxed()))
    }

    async fn register_chunk_mapping(
        &self,
        request: Request<Streaming<RegisterChunkMappingRequest>>,
    ) -> Result<Response<RegisterChunkMappingResponse>, Status> {
        let (metadata, extensions, requests) = request.into_parts();
        let head = RequestHead::of(&metadata, &extensions);
        chunks::register_chunk_mapping(&self.context, head, requests).await.map(Response::new)
    }
}

/// A page token is the number of directories on earlier pages.
fn parse_page_token(token: &str) -> Result<usize, Status> {
    if token.is_empty() {
        return Ok(0);
    }
    token.parse().map_err(|_| Status::invalid_argument("page_token is invalid"))
}

/// Reads the directories of a tree, each once, parents first. Every call returns them in the same
/// order, because the pages of one tree may be read by several calls. Missing directories are left
/// out, as REAPI allows.
async fn read_tree(
    blobs: &Cas,
    limits: &Limits,
    root: Digest,
    function: DigestFunction,
) -> Result<Vec<Directory>, Status> {
    let mut seen = HashSet::from([root]);
    let (mut level, limits_of_tree) = (vec![root], TreeLimits::from(limits));
    let (mut directories, mut bytes, mut room) = (Vec::new(), 0_u64, TREE_ENTRIES_MAX);
    while !level.is_empty() {
        let mut next = Vec::new();
        bytes = level.iter().fold(bytes, |sum, digest| sum.saturating_add(digest.size()));
        limits_of_tree.check(bytes, seen.len()).map_err(Status::invalid_argument)?;
        let sizes = level.iter().try_for_each(check_message_size);
        sizes.map_err(message_status)?;
        let read = blobs.get_many(level.clone()).await;
        let read = read.map_err(blob_status)?;
        for (digest, encoded) in level.into_iter().zip(read) {
            let encoded = match encoded {
                Ok(encoded) => encoded,
                Err(BlobError::NotFound(digest)) if digest != root => continue,
                Err(error) => return Err(blob_status(&error)),
            };
            let directory: Directory =
                decode_message(digest, encoded, &mut room).map_err(message_status)?;
            for child in &directory.directories {
                let child = parse_digest(child.digest.as_ref(), function)?;
                if seen.insert(child) {
                    next.push(child);
                }
            }
            directories.push(directory);
        }
        level = next;
    }
    Ok(directories)
}

fn split_into_pages(directories: Vec<Directory>, skip: usize, page: usize) -> Vec<GetTreeResponse> {
    let total = directories.len();
    let (mut pages, mut bytes) = (vec![GetTreeResponse::default()], 0);
    for (at, directory) in directories.into_iter().enumerate().skip(skip) {
        let last = pages.last_mut().expect("never empty");
        if last.directories.len() >= page || bytes >= PAGE_BYTES_TARGET {
            last.next_page_token = at.to_string();
            pages.push(GetTreeResponse::default());
            bytes = 0;
        }
        bytes += directory.encoded_len();
        pages.last_mut().expect("never empty").directories.push(directory);
    }
    debug_assert!(skip <= total);
    pages
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::reapi::FileNode;

    fn named(name: usize) -> Directory {
        let file = FileNode { name: name.to_string(), ..FileNode::default() };
        Directory { files: vec![file], ..Directory::default() }
    }

    #[test]
    fn pages_cover_the_tree_and_continue_at_their_tokens() {
        let all: Vec<_> = (0..7).map(named).collect();
        for page in [1, 2, 3, 7, 100] {
            let pages = split_into_pages(all.clone(), 0, page);
            let joined: Vec<_> = pages.iter().flat_map(|page| page.directories.clone()).collect();
            assert_eq!(joined, all);
            assert_eq!(pages.last().unwrap().next_page_token, "");
            if let [first, _, ..] = pages.as_slice() {
                let skip = parse_page_token(&first.next_page_token).unwrap();
                assert_eq!(split_into_pages(all.clone(), skip, page), pages[1..]);
            }
        }
        assert_eq!(split_into_pages(all, 7, 2), [GetTreeResponse::default()]);
    }
}
