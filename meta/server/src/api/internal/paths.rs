//! The gRPC service `Paths`, which receives reports of failing network paths and responds to their checks.

use cairn_api::internal::{EchoRequest, EchoResponse, ReportPathsRequest, ReportPathsResponse};
use cairn_meta::convert::invalid;
use cairn_proto::message::Padding;
use tonic::Status;

use crate::api::call::{Call, refusal_status};

service! {
    "cairn.internal.v1.Paths" {
        ReportPaths: unary(report_paths),
        Echo: unary(echo),
    }
}

async fn report_paths(call: Call, request: ReportPathsRequest) -> Result<ReportPathsResponse, Status> {
    let response = call.update_leader(move |leader, cx, access| leader.handle_path_report(cx, access, &request));
    response.await
}

async fn echo(_: Call, EchoRequest { padding }: EchoRequest) -> Result<EchoResponse, Status> {
    let bytes_max = Padding::LARGE.bytes;
    if padding.len() > bytes_max.into() {
        let message = format!("the padding must be at most {bytes_max} bytes long");
        return Err(refusal_status(invalid(message)));
    }
    Ok(EchoResponse { padding })
}
