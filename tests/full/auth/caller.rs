//! A gRPC client that takes the path of a method and the bytes of a message, so that one piece of
//! code can call every method.

use bytes::Bytes;
use prost::Message;
use proto::reapi::{GetCapabilitiesRequest, ServerCapabilities};
use ringforge_tests::raw_codec::RawCodec;
use tonic::{
    Code, Request, Status, Streaming,
    client::Grpc,
    transport::{Channel, ClientTlsConfig},
};

/// A connection, and the `authorization` header of its calls.
#[derive(Clone)]
pub(crate) struct Caller {
    channel: Channel,
    authorization: Option<String>,
}

impl Caller {
    pub(crate) async fn connect(address: &str, authorization: Option<&str>) -> Self {
        let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
        let channel = endpoint.connect().await.unwrap();
        Self { channel, authorization: authorization.map(str::to_owned) }
    }

    pub(crate) fn connect_with_tls(address: &str, tls: ClientTlsConfig) -> Self {
        let endpoint = Channel::from_shared(format!("https://{address}")).unwrap();
        let channel = endpoint.tls_config(tls).unwrap().connect_lazy();
        Self { channel, authorization: None }
    }

    /// Another caller on the same connection.
    pub(crate) fn with_authorization(&self, authorization: Option<&str>) -> Self {
        let authorization = authorization.map(str::to_owned);
        Self { channel: self.channel.clone(), authorization }
    }

    /// Sends one message and returns the stream of responses.
    pub(crate) async fn open_stream(
        &self,
        path: &'static str,
        message: Bytes,
    ) -> Result<Streaming<Bytes>, Status> {
        let mut request = Request::new(message);
        if let Some(value) = &self.authorization {
            request.metadata_mut().insert("authorization", value.parse().unwrap());
        }
        let mut grpc = Grpc::new(self.channel.clone());
        grpc.ready().await.map_err(|error| Status::unknown(error.to_string()))?;
        let path = http::uri::PathAndQuery::from_static(path);
        Ok(grpc.server_streaming(request, path, RawCodec).await?.into_inner())
    }

    /// Sends one message and returns the first response.
    pub(crate) async fn call(&self, path: &'static str, message: Bytes) -> Result<Bytes, Status> {
        let first = self.open_stream(path, message).await?.message().await?;
        first.ok_or_else(|| Status::ok("no message"))
    }

    /// The status code of a call.
    pub(crate) async fn status_code(&self, path: &'static str, message: &impl Message) -> Code {
        match self.call(path, message.encode_to_vec().into()).await {
            Ok(_) => Code::Ok,
            Err(status) => status.code(),
        }
    }

    /// The capabilities that the node offers this caller in an instance.
    pub(crate) async fn capabilities(&self, instance: &str) -> Result<ServerCapabilities, Status> {
        const PATH: &str = "/build.bazel.remote.execution.v2.Capabilities/GetCapabilities";
        let request = GetCapabilitiesRequest { instance_name: instance.to_owned() };
        let answer = self.call(PATH, request.encode_to_vec().into()).await?;
        Ok(ServerCapabilities::decode(answer).unwrap())
    }

    /// The outcome of GetCapabilities: `ok`, or `CODE: MESSAGE`.
    pub(crate) async fn capabilities_status(&self, instance: &str) -> String {
        match self.capabilities(instance).await {
            Ok(_) => "ok".to_owned(),
            Err(status) => format!("{:?}: {}", status.code(), status.message()),
        }
    }
}
