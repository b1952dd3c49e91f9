//! The handlers of the gRPC service `Movers` that concern the space in backup stores.

use cairn_api::internal::{
    GetSeriesStateRequest, ReportStoreUsageRequest, ReportStoreUsageResponse, SeriesSize, SeriesState,
};
use cairn_api::limits::USAGE_SERIES_MAX;
use cairn_meta::convert::{invalid, single_line};
use cairn_meta::limits::TEXT_BYTES_MAX;
use cairn_meta::state::backups::usage::{NoteUsage, SeriesUsage, StoreSpace};
use cairn_proto::ids::VolumeId;
use tonic::Status;

use crate::api::call::{Call, refusal_status};

pub(super) async fn report_store_usage(
    call: Call,
    request: ReportStoreUsageRequest,
) -> Result<ReportStoreUsageResponse, Status> {
    if request.series.len() > USAGE_SERIES_MAX {
        let message = format!("a report may have at most {USAGE_SERIES_MAX} series");
        return Err(refusal_status(invalid(message)));
    }
    let name = |text: &str| single_line(text, TEXT_BYTES_MAX);
    let series = request.series.iter().map(|(id, size)| {
        let usage = SeriesUsage {
            volume: name(&size.volume),
            stored_bytes: size.stored_bytes,
            settled_run: name(&size.settled_run),
            settled_bytes: size.settled_bytes,
        };
        (name(id), usage)
    });
    let command = NoteUsage {
        job: request.job,
        series: series.collect(),
        space: StoreSpace {
            file_system: request.free_bytes.zip(request.total_bytes),
            capacity_bytes: request.capacity_bytes,
        },
        is_complete: request.complete,
    };
    call.propose(|_, _| Ok(command.into()), |_, _| ReportStoreUsageResponse {})
        .await
}

pub(super) async fn get_series_state(call: Call, request: GetSeriesStateRequest) -> Result<SeriesState, Status> {
    let read = call.read(move |cluster, _| {
        let backups = cluster.state.backups();
        let owner = Some(VolumeId(request.volume_id));
        let mut jobs = backups.open.values().map(|job| &job.spec);
        let size = cluster.state.store_usage().measurement(&request.store, &request.series);
        Ok(SeriesState {
            busy: jobs.any(|it| it.store == request.store && (it.owner == owner || it.series == request.series)),
            size: size.map(|it| SeriesSize {
                volume: it.volume.clone(),
                stored_bytes: it.stored_bytes,
                settled_run: it.settled_run.clone(),
                settled_bytes: it.settled_bytes,
            }),
        })
    });
    read.await
}
