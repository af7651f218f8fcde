//! `ringforge.v1.UnusedInputs`: the inputs that actions declare and never open.

use builds::{Viewer, unused_inputs::InputUsage};
use proto::node::{
    GetInputSamplesRequest, InputSampleList, UnusedInputsReport, UnusedInputsRequest,
    unused_inputs_server::UnusedInputs,
};
use tonic::{Request, Response, Status};

#[derive(Clone)]
pub(crate) struct UnusedInputsService(pub InputUsage);

#[tonic::async_trait]
impl UnusedInputs for UnusedInputsService {
    async fn get_unused_inputs(
        &self,
        request: Request<UnusedInputsRequest>,
    ) -> Result<Response<UnusedInputsReport>, Status> {
        self.0.report(Viewer::of(&request)?, request.into_inner()).await.map(Response::new)
    }

    async fn list_sampled_targets(
        &self,
        request: Request<UnusedInputsRequest>,
    ) -> Result<Response<UnusedInputsReport>, Status> {
        self.0.list_own(Viewer::of(&request)?, request.into_inner()).await.map(Response::new)
    }

    async fn get_input_samples(
        &self,
        request: Request<GetInputSamplesRequest>,
    ) -> Result<Response<InputSampleList>, Status> {
        self.0.samples(&Viewer::of(&request)?, request.into_inner()).await.map(Response::new)
    }
}
