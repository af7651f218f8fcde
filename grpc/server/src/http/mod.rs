//! The cache over plain HTTP, as Bazel, ccache, Gradle and others use it: blobs at `/cas/HASH`,
//! action results at `/ac/HASH`, any bytes at `/raw/KEY`. It stores, finds and deletes everything
//! as the gRPC services do.

pub(crate) mod body;
pub(crate) mod delete;
pub(crate) mod error;
pub(crate) mod get;
pub mod health;
pub mod json;
pub(crate) mod path;
pub(crate) mod put;
pub(crate) mod range;
pub(crate) mod turborepo;
pub(crate) mod webdav;

use crate::{
    http::{
        body::{HttpReplyBody, RequestBody},
        error::HttpCacheError,
        get::HttpGetRequest,
        path::{CachePath, HttpCacheEntry},
        webdav::WebDavMethod,
    },
    metrics::{CoreHttpRequestMetrics, HttpKind, HttpReplyCounter},
    services::{ServiceContext, failover::Isolation},
};
use base::{
    digest::DigestFunction,
    trace::{self, CoreTracer},
};
use cache::{Cas, CoreContext};
use futures_util::future::LocalBoxFuture;
use http::{
    HeaderMap, HeaderValue, Method, Request, Response, StatusCode,
    header::{CONTENT_ENCODING, CONTENT_TYPE},
    request::Parts,
};
use hyper::{body::Incoming, service::Service};
use net::{
    auth::{AccessDenied, AuditEntry, Caller, CallerPermit, Permission, RequestHead},
    traces,
};
use protocol::error_status::shorten_message;
use std::{convert::Infallible, rc::Rc, sync::Arc};
use tokio::sync::{Semaphore, watch};

/// An authorized caller, and the blobs that it can read and write.
pub struct CacheAccess {
    blobs: Cas,
    caller: Caller,
}

/// The HTTP cache on one core.
#[derive(Clone)]
pub struct HttpCacheService {
    context: Arc<ServiceContext>,
    core: CoreContext,
    metrics: CoreHttpRequestMetrics,
    tracer: Option<CoreTracer>,
    header_bytes_max: usize,
    readiness: watch::Receiver<health::Readiness>,
    /// Limits the large bodies of unknown digest that are written to disk concurrently.
    spools: Rc<Semaphore>,
}

#[derive(Clone)]
pub struct HttpCacheConfig {
    /// Size limit for the headers of one request.
    pub header_bytes_max: usize,
    pub readiness: watch::Receiver<health::Readiness>,
}

impl HttpCacheService {
    pub fn new(
        context: ServiceContext,
        core: CoreContext,
        metrics: CoreHttpRequestMetrics,
        config: HttpCacheConfig,
    ) -> Self {
        let HttpCacheConfig { header_bytes_max, readiness } = config;
        let spools = Rc::new(Semaphore::new(context.limits.uploads_max));
        let (context, tracer) = (Arc::new(context), None);
        Self { context, core, metrics, tracer, header_bytes_max, readiness, spools }
    }

    pub fn with_tracer(self, tracer: Option<CoreTracer>) -> Self {
        Self { tracer, ..self }
    }

    /// Authenticates the caller, checks its permission and limits, and stores its permit to run a
    /// request in `permit`.
    async fn authorize(
        &self,
        parts: &mut Parts,
        path: &CachePath,
        permission: Permission,
        permit: &mut Option<CallerPermit>,
    ) -> Result<CacheAccess, HttpCacheError> {
        let head = RequestHead::new(&parts.headers, &parts.extensions);
        let caller = self.context.authenticator.authenticate(head).verdict().await;
        let caller = caller.map_err(|denied| self.denial(denied))?;
        let admitted = caller
            .register_connection(head.connection())
            .and_then(|()| caller.check_permission(permission, &path.instance))
            .and_then(|()| caller.begin_request());
        // The audit log also names callers that are refused.
        parts.extensions.insert(caller.clone());
        *permit = admitted.map_err(|denied| self.denial(denied))?;
        let head = RequestHead::new(&parts.headers, &parts.extensions);
        let blobs = self.context.cas_for(head, &path.instance, permission)?;
        let is_raw = matches!(path.entry, HttpCacheEntry::Raw(_));
        Ok(CacheAccess { blobs: if is_raw { blobs.without_leases() } else { blobs }, caller })
    }

    /// Authorizes a write or a deletion, and records a refusal in the audit log.
    async fn authorize_write(
        &self,
        parts: &mut Parts,
        path: &CachePath,
        permission: Permission,
        permit: &mut Option<CallerPermit>,
    ) -> Result<CacheAccess, HttpCacheError> {
        let access = self.authorize(parts, path, permission, permit).await;
        access.inspect_err(|refusal| self.record_audit(parts, path, Some(refusal)))
    }

    /// The error for a refused caller. Counts the refusal.
    fn denial(&self, denied: AccessDenied) -> HttpCacheError {
        self.context.authenticator.count_denial(&denied);
        HttpCacheError::AccessDenied(denied)
    }

    /// Counts body bytes against the caller's limit.
    fn charge_bytes(&self, caller: &Caller, bytes: u64) -> Result<(), HttpCacheError> {
        caller.charge_bytes(bytes).map_err(|denied| self.denial(denied))
    }

    /// `None` if the request is not a health check.
    fn answer_health_check(&self, parts: &Parts) -> Option<Response<HttpReplyBody>> {
        let (status, text) = health::health_response(parts.uri.path(), &self.readiness)?;
        let with_body = match parts.method {
            Method::GET => true,
            Method::HEAD => false,
            _ => return None,
        };
        let reply = error::text_response(status, text.to_owned());
        Some(reply.map(|text| HttpReplyBody::Whole(with_body.then_some(text))))
    }

    async fn answer_get(
        &self,
        parts: &Parts,
        path: &CachePath,
        access: &CacheAccess,
    ) -> Result<Response<HttpReplyBody>, HttpCacheError> {
        let with_body = parts.method == Method::GET;
        let request = HttpGetRequest { headers: &parts.headers, with_body };
        let reply = self.get(path, access, &request).await;
        if let (HttpCacheEntry::Blob(_), Err(HttpCacheError::NotFound)) = (&path.entry, &reply) {
            let head = RequestHead::new(&parts.headers, &parts.extensions);
            self.context.check_isolation(head, Isolation::Lasting)?;
        }
        let (mut reply, kind) = (reply?, HeaderValue::from_static("application/octet-stream"));
        reply.headers_mut().entry(CONTENT_TYPE).or_insert(kind);
        Ok(reply)
    }

    async fn answer_request(
        &self,
        parts: &mut Parts,
        body: &mut RequestBody,
        permit: &mut Option<CallerPermit>,
    ) -> Result<Response<HttpReplyBody>, HttpCacheError> {
        if header_bytes(&parts.headers) > self.header_bytes_max {
            return Err(HttpCacheError::HeadersTooLarge);
        }
        if let Some(reply) = self.answer_health_check(parts) {
            return Ok(reply);
        }
        if let Some(permission) = WebDavMethod::from_name(parts.method.as_str()) {
            return self.answer_webdav(permission, parts, permit).await;
        }
        let path = path::requested_function(&parts.headers)
            .and_then(|function| path::parse_path(parts.uri.path(), function))
            .map_err(HttpCacheError::Path)?;
        if let Some(reply) = self.answer_turborepo(&path, parts, body, permit).await? {
            return Ok(reply);
        }
        let path = turborepo::with_team(path, parts.uri.query()).map_err(HttpCacheError::Path)?;
        match parts.method {
            Method::GET | Method::HEAD => {
                let access = self.authorize(parts, &path, Permission::Read, permit).await?;
                self.answer_get(parts, &path, &access).await
            }
            Method::PUT => {
                let permission = match path.entry {
                    HttpCacheEntry::Blob(_) => Permission::WriteCas,
                    HttpCacheEntry::ActionResult(_) | HttpCacheEntry::Raw(_) => Permission::WriteAc,
                };
                let access = self.authorize_write(parts, &path, permission, permit).await?;
                let stored = self.store_body(parts, &path, &access, body).await;
                if permission == Permission::WriteAc {
                    self.record_audit(parts, &path, stored.as_ref().err());
                }
                stored.map(|()| Response::new(HttpReplyBody::Empty))
            }
            Method::DELETE => {
                let permission = match path.entry {
                    HttpCacheEntry::Blob(_) => return Err(HttpCacheError::BlobMethod),
                    HttpCacheEntry::ActionResult(_) => Permission::Admin,
                    // Whoever may write an entry may also replace it.
                    HttpCacheEntry::Raw(_) => Permission::WriteAc,
                };
                self.authorize_write(parts, &path, permission, permit).await?;
                let deleted = self.delete_entry(&path).await;
                self.record_audit(parts, &path, deleted.as_ref().err());
                let mut reply = Response::new(HttpReplyBody::Empty);
                *reply.status_mut() = StatusCode::NO_CONTENT;
                deleted.map(|()| reply)
            }
            _ => Err(match path.entry {
                HttpCacheEntry::Blob(_) => HttpCacheError::BlobMethod,
                HttpCacheEntry::ActionResult(_) | HttpCacheEntry::Raw(_) => HttpCacheError::Method,
            }),
        }
    }

    async fn store_body(
        &self,
        parts: &Parts,
        path: &CachePath,
        access: &CacheAccess,
        body: &mut RequestBody,
    ) -> Result<(), HttpCacheError> {
        if parts.headers.get(CONTENT_ENCODING).is_some_and(|said| said != "identity") {
            return Err(HttpCacheError::ContentEncoding);
        }
        self.store_entry(path, access, (&parts.headers, body)).await
    }

    /// Records a change of the action cache, which other clients trust, or a refused write.
    fn record_audit(&self, parts: &Parts, path: &CachePath, failed: Option<&HttpCacheError>) {
        let outcome = failed.map_or_else(|| "ok".to_owned(), HttpCacheError::audit_text);
        let (kind, name) = match &path.entry {
            HttpCacheEntry::ActionResult(named) => ("/ac", named.hex()),
            HttpCacheEntry::Raw(key) => ("/raw", shorten_message(key.as_str())),
            HttpCacheEntry::Blob(named) => ("/cas", named.hex()),
        };
        let instance = shorten_message(path.instance.as_str());
        let entry = AuditEntry {
            method: &format!("{} {kind}", parts.method),
            instance: Some(&instance),
            digest: Some(&name),
            outcome: &outcome,
        };
        self.context.record_audit(RequestHead::new(&parts.headers, &parts.extensions), entry);
    }
}

impl Service<Request<Incoming>> for HttpCacheService {
    type Response = Response<HttpReplyCounter<HttpReplyBody>>;
    type Error = Infallible;
    type Future = LocalBoxFuture<'static, Result<Self::Response, Infallible>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        let service = self.clone();
        let kind = requested_kind(request.uri().path());
        let mut call = self.metrics.begin(request.method(), kind);
        let span = self
            .tracer
            .as_ref()
            .map(|tracer| traces::begin_http_span(tracer, span_route(kind), &request));
        let scope = span.as_ref().map(|span| span.context().clone());
        if let Some(span) = span {
            call.set_span(span);
        }
        let reply = async move {
            let (mut parts, body) = request.into_parts();
            let with_body = parts.method != Method::HEAD;
            let mut permit = None;
            let (env, idle) = (service.core.env.clone(), service.context.limits.upload_idle);
            let mut body = RequestBody::new((&parts, body), env, service.metrics.clone(), idle);
            let answer = service.answer_request(&mut parts, &mut body, &mut permit).await;
            body.discard_rest();
            call.hold_permit(permit);
            let reply = answer.unwrap_or_else(|refusal| {
                let path = parts.uri.path();
                let why = refusal.audit_text();
                tracing::debug!(method = %parts.method, path, why, "an HTTP request was refused");
                let reply = turborepo::adapt_refusal(path, refusal.to_response());
                reply.map(|text| HttpReplyBody::Whole(with_body.then_some(text)))
            });
            Ok(call.count_reply(reply))
        };
        match scope {
            None => Box::pin(reply),
            scope => Box::pin(trace::in_context(scope, reply)),
        }
    }
}

/// The route as traces name it.
const fn span_route(kind: HttpKind) -> &'static str {
    match kind {
        HttpKind::Blob => "/cas/{hash}",
        HttpKind::Action => "/ac/{hash}",
        HttpKind::Raw => "/raw/{key}",
        HttpKind::Other => "other",
    }
}

/// The kind of entry as metrics count it.
fn requested_kind(path: &str) -> HttpKind {
    match path::parse_path(path, DigestFunction::Sha256) {
        Ok(CachePath { entry: HttpCacheEntry::Blob(_), .. }) => HttpKind::Blob,
        Ok(CachePath { entry: HttpCacheEntry::ActionResult(_), .. }) => HttpKind::Action,
        Ok(CachePath { entry: HttpCacheEntry::Raw(_), .. }) => HttpKind::Raw,
        Err(_) => HttpKind::Other,
    }
}

fn header_bytes(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum()
}
