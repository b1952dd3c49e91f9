//! Handles `ReportGuests`, with which each export reports the VMs on its host to the leader, and fetches orders to
//! freeze or thaw their file systems around a snapshot.

use cairn_api::internal::*;
use tonic::Status;

use crate::api::call::Call;

pub(super) async fn report_guests(call: Call, request: ReportGuestsRequest) -> Result<ReportGuestsResponse, Status> {
    let recorded = call.update_leader(move |leader, cx, access| leader.handle_guest_report(cx, access, request));
    recorded.await
}
