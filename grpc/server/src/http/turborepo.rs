//! Turborepo's remote cache API. An artifact is a raw entry whose key ends in `v8/artifacts/HASH`;
//! this file has what Turborepo needs in addition:
//!
//! ```text
//! GET  …/v8/artifacts/status   whether the cache is enabled
//! POST …/v8/artifacts          which of several artifacts exist
//! POST …/v8/artifacts/events   hit and miss events, which the node discards
//! OPTIONS on all of them       the request of `--preflight`
//! ```
//!
//! Each team (`?teamId=` or `?slug=`) has its own artifacts, because signatures cover the team.

use crate::http::{
    CacheAccess, HttpCacheService,
    body::{BufferedBody, HttpReplyBody, RequestBody},
    error::HttpCacheError,
    path::{CachePath, HttpCacheEntry, PathError, parse_path},
};
use base::{digest::DigestFunction, text::query_value};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode,
    header::{ACCESS_CONTROL_ALLOW_HEADERS, CONTENT_LENGTH, CONTENT_TYPE},
    request::Parts,
};
use net::auth::{CallerPermit, Permission};
use proto::reapi::NodeProperty;
use serde::Deserialize;
use serde_json::{Map, Value, json};

const API_PREFIX: &str = "v8/artifacts";
/// Separates the key of an artifact from its team. No parsed key has two slashes in a row.
const TEAM_SEPARATOR: &str = "//";
const TEAM_BYTES_MAX: usize = 256;
/// The size limit of an existence query, enough for 10,000 hashes.
const QUERY_BYTES_MAX: usize = 256 << 10;
/// Artifacts of one query that are looked up concurrently.
const CONCURRENT_LOOKUPS: usize = 16;

const DURATION_HEADER: &str = "x-artifact-duration";
/// Headers that are stored with an entry and returned with it, and their names in the response to a
/// query. The tag is the signature.
const STORED_HEADERS: [(&str, &str); 4] = [
    ("x-artifact-tag", "tag"),
    (DURATION_HEADER, "taskDurationMs"),
    ("x-artifact-sha", "sha"),
    ("x-artifact-dirty-hash", "dirtyHash"),
];

/// A request that does not read or write one artifact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TurborepoRequest {
    Status,
    Query,
    Events,
    Preflight,
}

#[derive(Deserialize)]
struct ArtifactQuery {
    hashes: Vec<String>,
}

/// What follows `v8/artifacts` in a path: nothing, or one segment. `None` outside of the API.
fn api_segment(path: &CachePath) -> Option<&str> {
    let HttpCacheEntry::Raw(key) = &path.entry else { return None };
    let is_api = |key: &str| {
        key.strip_suffix(API_PREFIX).is_some_and(|rest| rest.is_empty() || rest.ends_with('/'))
    };
    if is_api(key) {
        return Some("");
    }
    key.rsplit_once('/').filter(|(parent, _)| is_api(parent)).map(|(_, last)| last)
}

impl TurborepoRequest {
    fn of(method: &Method, path: &CachePath) -> Option<Self> {
        match (method, api_segment(path)?) {
            (&Method::GET, "status") => Some(Self::Status),
            (&Method::POST, "") => Some(Self::Query),
            (&Method::POST, "events") => Some(Self::Events),
            (&Method::OPTIONS, _) => Some(Self::Preflight),
            _ => None,
        }
    }
}

/// Adds the team in the query string to the key of an artifact. Other paths are unchanged.
pub(crate) fn with_team(mut path: CachePath, query: Option<&str>) -> Result<CachePath, PathError> {
    let Some(query) = query.filter(|_| api_segment(&path).is_some()) else { return Ok(path) };
    let parameter = |name| query_value(query, name).filter(|team| !team.is_empty());
    let Some(team) = parameter("teamId").or_else(|| parameter("slug")) else { return Ok(path) };
    if team.len() > TEAM_BYTES_MAX {
        let message = format!("teamId or slug is longer than {TEAM_BYTES_MAX} bytes");
        return Err(PathError::Malformed(message));
    }
    if let HttpCacheEntry::Raw(key) = &mut path.entry {
        key.extend([TEAM_SEPARATOR, &team]);
    }
    Ok(path)
}

/// The keys under which an entry may be stored, in the order of lookup. An artifact that was stored
/// without a team, as all were by earlier versions, belongs to every team.
pub(crate) fn candidate_keys(key: &str) -> impl Iterator<Item = &str> {
    let shared = key.split_once(TEAM_SEPARATOR).map(|(shared, _team)| shared);
    [key].into_iter().chain(shared)
}

/// The headers of an upload that are stored with the entry.
pub(crate) fn headers_to_properties(headers: &HeaderMap) -> Vec<NodeProperty> {
    let property = |(name, _): &(&str, &str)| {
        let value = headers.get(*name)?.to_str().ok()?.to_owned();
        Some(NodeProperty { name: (*name).to_owned(), value })
    };
    let mut properties: Vec<_> = STORED_HEADERS.iter().filter_map(property).collect();
    // REAPI requires this order.
    properties.sort_by(|a, b| a.name.cmp(&b.name));
    properties
}

/// Adds the stored headers of an entry to a response.
pub(crate) fn add_stored_headers(properties: &[NodeProperty], headers: &mut HeaderMap) {
    for (name, _) in STORED_HEADERS {
        if let Some(Ok(value)) = property_value(properties, name).map(HeaderValue::try_from) {
            headers.insert(HeaderName::from_static(name), value);
        }
    }
}

fn property_value<'a>(properties: &'a [NodeProperty], name: &str) -> Option<&'a str> {
    properties.iter().find(|property| property.name == name).map(|property| &*property.value)
}

impl HttpCacheService {
    /// Answers a [`TurborepoRequest`]; `None` for any other request.
    pub(crate) async fn answer_turborepo(
        &self,
        path: &CachePath,
        parts: &mut Parts,
        body: &mut RequestBody,
        permit: &mut Option<CallerPermit>,
    ) -> Result<Option<Response<HttpReplyBody>>, HttpCacheError> {
        let Some(request) = TurborepoRequest::of(&parts.method, path) else { return Ok(None) };
        let answer = match request {
            TurborepoRequest::Preflight => return Ok(Some(preflight_response())),
            TurborepoRequest::Status => {
                self.authorize(parts, path, Permission::Read, permit).await?;
                json!({"status": "enabled"})
            }
            TurborepoRequest::Events => {
                self.authorize(parts, path, Permission::Read, permit).await?;
                json!({})
            }
            TurborepoRequest::Query => {
                let access = self.authorize(parts, path, Permission::Read, permit).await?;
                self.query_artifacts(path, parts.uri.query(), &access, body).await?
            }
        };
        let mut reply = Response::new(HttpReplyBody::Whole(Some(Bytes::from(answer.to_string()))));
        reply.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        Ok(Some(reply))
    }

    /// Maps each hash in the body to a description of its artifact, or to `null`.
    async fn query_artifacts(
        &self,
        path: &CachePath,
        query: Option<&str>,
        access: &CacheAccess,
        body: &mut RequestBody,
    ) -> Result<Value, HttpCacheError> {
        let HttpCacheEntry::Raw(prefix) = &path.entry else { return Err(HttpCacheError::Method) };
        let invalid = |why: String| {
            HttpCacheError::InvalidBody(format!("the body is not {{\"hashes\": [...]}}: {why}"))
        };
        let BufferedBody::Whole(body) = body.read_up_to(QUERY_BYTES_MAX).await? else {
            return Err(invalid(format!("it is larger than {QUERY_BYTES_MAX} bytes")));
        };
        let ArtifactQuery { hashes } =
            serde_json::from_slice(&body).map_err(|error| invalid(error.to_string()))?;
        if let Some(hash) = hashes.iter().find(|hash| hash.is_empty() || hash.contains('/')) {
            return Err(invalid(format!("{hash:?} is not a hash")));
        }
        let describe = |hash: String| async move {
            let entry = HttpCacheEntry::Raw(format!("{prefix}/{hash}"));
            let artifact = CachePath { instance: path.instance.clone(), entry };
            let artifact = with_team(artifact, query).map_err(HttpCacheError::Path)?;
            match self.find_raw_entry(&artifact, &access.blobs).await {
                Ok(entry) => Ok((hash, artifact_json(entry.content.size(), &entry.properties))),
                Err(HttpCacheError::NotFound) => Ok((hash, Value::Null)),
                Err(error) => Err(error),
            }
        };
        let lookups = stream::iter(hashes).map(describe).buffer_unordered(CONCURRENT_LOOKUPS);
        Ok(Value::Object(lookups.try_collect::<Map<_, _>>().await?))
    }
}

fn artifact_json(size: u64, properties: &[NodeProperty]) -> Value {
    let mut artifact = json!({"size": size});
    for (header, field) in STORED_HEADERS {
        match (header, property_value(properties, header)) {
            (DURATION_HEADER, value) => {
                artifact[field] = json!(value.and_then(|ms| ms.parse::<u64>().ok()).unwrap_or(0));
            }
            (_, Some(value)) => artifact[field] = json!(value),
            (_, None) => {}
        }
    }
    artifact
}

/// Turborepo parses the body of a 403 as JSON. Responses for other paths are unchanged.
pub(crate) fn adapt_refusal(uri_path: &str, reply: Response<Bytes>) -> Response<Bytes> {
    let is_api = || {
        parse_path(uri_path, DigestFunction::Sha256).is_ok_and(|path| api_segment(&path).is_some())
    };
    if reply.status() != StatusCode::FORBIDDEN || !is_api() {
        return reply;
    }
    let (mut parts, text) = reply.into_parts();
    let message = String::from_utf8_lossy(&text);
    let body = json!({"error": {"code": "forbidden", "message": message.trim_end()}}).to_string();
    parts.headers.insert(CONTENT_LENGTH, HeaderValue::from(body.len()));
    parts.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Response::from_parts(parts, Bytes::from(body))
}

/// Tells Turborepo to send its token with the request that follows. The response allows no origin,
/// so it gives browsers no access.
fn preflight_response() -> Response<HttpReplyBody> {
    let mut reply = Response::new(HttpReplyBody::Empty);
    *reply.status_mut() = StatusCode::NO_CONTENT;
    let allowed = HeaderValue::from_static("Authorization");
    reply.headers_mut().insert(ACCESS_CONTROL_ALLOW_HEADERS, allowed);
    reply
}
