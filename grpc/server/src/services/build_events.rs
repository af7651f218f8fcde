//! `google.devtools.build.v1.PublishBuildEvent`: Bazel's `--bes_backend`.

use crate::services::ServiceContext;
use builds::ingest::{self, Publisher};
use futures_util::stream::BoxStream;
use net::auth::RequestHead;
use proto::bes::{
    PublishBuildToolEventStreamRequest, PublishBuildToolEventStreamResponse,
    PublishLifecycleEventRequest, publish_build_event_server::PublishBuildEvent,
};
use tonic::{Request, Response, Status, Streaming};

#[derive(Clone)]
pub(crate) struct BuildEventService {
    pub context: ServiceContext,
}

#[tonic::async_trait]
impl PublishBuildEvent for BuildEventService {
    /// These events repeat what the stream says.
    async fn publish_lifecycle_event(
        &self,
        _: Request<PublishLifecycleEventRequest>,
    ) -> Result<Response<()>, Status> {
        Ok(Response::new(()))
    }

    async fn publish_build_tool_event_stream(
        &self,
        request: Request<Streaming<PublishBuildToolEventStreamRequest>>,
    ) -> Result<
        Response<BoxStream<'static, Result<PublishBuildToolEventStreamResponse, Status>>>,
        Status,
    > {
        let (metadata, extensions, requests) = request.into_parts();
        let caller = RequestHead::of(&metadata, &extensions).caller()?.clone();
        let (context, own) = (self.context.clone(), caller.clone());
        let check_access = Box::new(move |instance: &str| {
            let allowed = own.check_any_permission(Some(instance));
            allowed.map_err(|denied| context.denial_status(&denied))?;
            context.check_instance(instance)
        });
        let publisher = Publisher {
            caller,
            check_access,
            closing: self.context.closing.clone(),
            low_watermark: extensions.get().cloned().unwrap_or_default(),
        };
        ingest::receive(&self.context.builds, publisher, requests).await.map(Response::new)
    }
}
