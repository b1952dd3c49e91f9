//! The catalog of all metrics. The Prometheus help text and the metrics page of the guide are generated from this
//! table.

/// Description of a Prometheus metric family.
#[derive(Clone, Copy, Debug)]
pub struct Metric {
    /// Name of the metric. A histogram has the series `NAME_bucket`, `NAME_count` and `NAME_sum`.
    pub name: &'static str,
    /// Prometheus type: `counter`, `gauge` or `histogram`.
    pub kind: &'static str,
    /// Help text that describes the metric.
    pub help: &'static str,
}

const fn counter(name: &'static str, help: &'static str) -> Metric {
    Metric {
        name,
        kind: "counter",
        help,
    }
}

const fn gauge(name: &'static str, help: &'static str) -> Metric {
    Metric {
        name,
        kind: "gauge",
        help,
    }
}

const fn histogram(name: &'static str, help: &'static str) -> Metric {
    Metric {
        name,
        kind: "histogram",
        help,
    }
}

/// Looks up the metric family to which the series named `series` belongs.
pub fn find_by_series(series: &str) -> Option<&'static Metric> {
    let is_family = |metric: &&Metric| match series.strip_prefix(metric.name) {
        Some("_bucket" | "_count" | "_sum") => metric.kind == "histogram",
        rest => rest == Some(""),
    };
    ALL.iter().flat_map(|(_, metrics)| *metrics).find(is_family)
}

/// All metrics, in sections. Each section has a heading that names the kind of process that exports them.
#[rustfmt::skip]
pub const ALL: &[(&str, &[Metric])] = &[
    ("Storage nodes. Series of a device have the label `device`.", &[
        gauge("cairn_node_capacity_bytes", "What the device can hold."),
        gauge("cairn_node_used_bytes", "What the device holds."),
        gauge("cairn_node_revoked_keys", "Revoked keys that the device keeps for a recovery of the metadata."),
        gauge("cairn_node_device_failed", "1 while the device can't acknowledge writes."),
        gauge("cairn_node_io_engine", "1 for the I/O engine that the device uses, else 0. The label `engine` is `io_uring` or `threads`."),
        gauge("cairn_node_volatile_write_cache", "1 if the device needs flushes. The label `by` says who has decided that."),
        gauge("cairn_node_wrong_cluster", "1 while the metadata servers belong to another cluster, or to an older incarnation."),
        histogram("cairn_node_request_seconds", "The time from the arrival of a request to its answer, by operation."),
        counter("cairn_node_read_bytes_total", "Data that clients have read."),
        counter("cairn_node_write_bytes_total", "Data that clients have written."),
        counter("cairn_node_copied_bytes_total", "Data that repairs and rebuilds have written."),
        counter("cairn_node_fetched_bytes_total", "Data that the device has fetched from other devices."),
        counter("cairn_node_device_read_bytes_total", "What was read from the disk, by class of work."),
        counter("cairn_node_errors_total", "Requests that ended with an error, by kind."),
        gauge("cairn_node_requests_in_flight", "Requests without an answer yet."),
        gauge("cairn_node_requests_queued", "Requests that wait for their turn at the disk."),
        gauge("cairn_node_fetches_in_flight", "Fetches from other devices without an answer yet."),
        gauge("cairn_node_fetch_connections", "Connections to other devices."),
        gauge("cairn_node_connections", "Sessions of clients. Those of one client share a connection to the node."),
        gauge("cairn_node_connections_unauthenticated", "Connections that have not proved who they are."),
        counter("cairn_node_connections_accepted_total", "Accepted connections; shared ones as device `all`."),
        counter("cairn_node_connections_closed_total", "Connections that were closed, by cause."),
        gauge("cairn_node_receive_buffer_bytes", "Memory of requests that are being received or served."),
        gauge("cairn_node_index_memory_bytes", "Memory that the index uses."),
        gauge("cairn_node_index_memory_limit_bytes", "The device's share of the node's `memory`."),
        gauge("cairn_node_index_device_bytes", "The size of the index on the disk."),
        gauge("cairn_node_index_buffered_changes", "Changes of the index that are only in memory and in the log."),
        counter("cairn_node_index_hits_total", "Reads that found their part of the index in memory."),
        counter("cairn_node_index_misses_total", "Reads that had to load their part of the index."),
        counter("cairn_node_index_loads_total", "Parts of the index that were read from the disk."),
        gauge("cairn_node_map_memory_bytes", "Memory that the map of free space uses."),
        gauge("cairn_node_long_runs_bytes", "Free space in runs that are long enough for sequential writes."),
        counter("cairn_node_compacted_bytes_total", "Data that compaction has moved."),
        gauge("cairn_node_scrub_pass", "The number of the present or last scrub."),
        gauge("cairn_node_scrub_progress_ratio", "How much of that scrub is done, 0 to 1."),
        gauge("cairn_node_scrub_checked_bytes", "Data that this scrub has checked."),
        gauge("cairn_node_scrub_finished_timestamp_seconds", "When the last scrub ended, as Unix time."),
        gauge("cairn_node_scrub_overdue", "1 if the scrub has not ended within `scrub_interval`."),
        gauge("cairn_node_damaged_bytes", "Data that is known to be damaged, and is not repaired."),
        gauge("cairn_node_damaged_metadata", "Damaged parts of the device's own metadata."),
        counter("cairn_node_repaired_bytes_total", "Damaged data that was written anew."),
        counter("cairn_node_system_calls_total", "System calls of the device's thread, by call."),
    ]),
    ("Metadata servers. Only the leader counts volumes, groups and repairs that need attention.", &[
        gauge("cairn_meta_leader", "1 on the leader."),
        counter("cairn_meta_leader_changes_total", "Changes of the leader that this server has seen."),
        gauge("cairn_meta_superseded", "1 if a recovery has replaced this server."),
        gauge("cairn_meta_term", "The term of Raft."),
        gauge("cairn_meta_commit_index", "The last entry of the log that is committed."),
        gauge("cairn_meta_applied_index", "The last entry of the log that is applied."),
        gauge("cairn_meta_log_entries", "Entries in the log."),
        gauge("cairn_meta_log_bytes", "The size of the log."),
        gauge("cairn_meta_snapshot_bytes", "The size of the last snapshot of the metadata."),
        counter("cairn_meta_snapshots_written_total", "Snapshots of the metadata that it has written."),
        counter("cairn_meta_snapshots_installed_total", "Snapshots that it has got from a leader."),
        counter("cairn_meta_proposals_total", "Commands that were proposed, by command."),
        histogram("cairn_meta_proposal_seconds", "The time from a proposal to its outcome."),
        histogram("cairn_meta_drive_seconds", "The time of Raft's work in one turn, with its writes to the log."),
        histogram("cairn_meta_turn_seconds", "The time of one turn of the server's loop: the pause that a call may meet."),
        histogram("cairn_meta_heal_seconds", "The time that the leader takes each second for healing and retention."),
        gauge("cairn_meta_requests_waiting", "Proposals and reads without an outcome yet."),
        counter("cairn_meta_messages_dropped_total", "Raft messages that found no room in a queue."),
        counter("cairn_meta_heartbeats_relayed_total", "Heartbeats that this leader took from other metadata servers."),
        counter("cairn_meta_auth_failures_total", "Calls that were refused for their credential or its roles, by reason."),
        counter("cairn_meta_request_errors_total", "Calls that ended with an error, by code."),
        counter("cairn_meta_audit_failures_total", "Lines that could not be written to the audit log."),
        gauge("cairn_meta_root_step", "The step of the root's replacement, 1 or 2; 0 if none is under way."),
    gauge("cairn_meta_backup_timestamp_seconds", "When the last backup of the metadata was written, as Unix time."),
        counter("cairn_meta_schedule_failures_total", "Scheduled snapshots that failed."),
        gauge("cairn_meta_problem", "Problems that are not muted, by `code` and `severity`. Only the leader counts them, except `no-leader`."),
        gauge("cairn_meta_clock_problems", "Metadata servers whose clocks are wrong."),
        gauge("cairn_meta_events", "The id of the newest event."),
        gauge("cairn_meta_volumes", "Volumes in the cluster."),
        gauge("cairn_meta_volumes_unhealthy", "Volumes that are not healthy."),
        gauge("cairn_meta_volumes_damaged", "Volumes with damage that is not repaired."),
        gauge("cairn_meta_volumes_waiting", "Volumes whose guest has waited for over 5 s."),
        gauge("cairn_meta_longest_wait_seconds", "The longest of these waits."),
        gauge("cairn_meta_groups", "Replication groups of all volumes."),
        gauge("cairn_meta_groups_degraded", "Groups that lack a replica, except for nodes in maintenance."),
        gauge("cairn_meta_groups_unavailable", "Groups in which writes wait."),
        gauge("cairn_meta_repairs", "Replicas that are missing or being filled."),
        gauge("cairn_meta_repairs_without_spare", "Lost replicas that no device can take."),
        gauge("cairn_meta_repair_workers", "Volumes that a repair worker has attached."),
        gauge("cairn_meta_repair_bytes_per_second", "The rate of all repairs together."),
        gauge("cairn_meta_pool_capacity_bytes", "The capacity of the devices of each `medium`."),
        gauge("cairn_meta_pool_used_bytes", "What they hold, by `medium`."),
        gauge("cairn_meta_pool_promised_bytes", "What they hold if all volumes are filled, by `medium`."),
        gauge("cairn_meta_pool_writable_bytes", "What guests can still write with three replicas, by `medium`."),
        gauge("cairn_meta_pool_fullest_ratio", "How full the fullest device of each `medium` is, 0 to 1."),
        gauge("cairn_meta_exports", "Exports that have registered, by `state`."),
        gauge("cairn_meta_feature_level", "The feature level of the cluster."),
        gauge("cairn_meta_servers_upgraded", "Servers that have the next feature level; 0 when no upgrade is open."),
        gauge("cairn_backup_age_seconds", "By `volume` and `store`: age of the last backup; 0 if nothing is newer."),
        gauge("cairn_meta_backups_late", "Series whose newest backup is older than two intervals of their schedule."),
        gauge("cairn_meta_jobs", "Jobs of movers, by `state`: `queued` or `running`."),
        counter("cairn_meta_jobs_ended_total", "Jobs that movers have ended, by `kind` and `result`."),
        gauge("cairn_meta_movers", "Movers that report to this leader."),
        gauge("cairn_meta_tenants", "Tenants."),
        gauge("cairn_meta_tenants_full", "Tenants that have reached their quota of used bytes."),
        gauge("cairn_meta_volumes_locked", "Volumes that have a locked snapshot."),
        gauge("cairn_meta_balance_remaining_bytes", "About how much balancing has yet to move, by `medium`."),
    ]),
    ("Exports, movers, and the repair workers of storage nodes.", &[
        gauge("cairn_client_open_volumes", "Volumes and snapshots that are open."),
        histogram("cairn_client_operation_seconds", "The latency that guests see, by operation."),
        counter("cairn_client_operation_bytes_total", "Data of guests' operations, by operation."),
        counter("cairn_client_operation_errors_total", "Operations that ended with an error, by operation."),
        gauge("cairn_client_operations_in_flight", "Operations without an answer yet."),
        gauge("cairn_client_devices", "Devices that the client uses, by state."),
        gauge("cairn_client_device_requests", "Requests to devices, in flight or queued."),
        histogram("cairn_client_device_round_trip_seconds", "The time from a request to a device to its answer, by `device`. Sampled."),
        histogram("cairn_client_device_stage_seconds", "The parts of that time, by stage."),
        counter("cairn_client_device_sent_bytes_total", "What was sent to devices."),
        counter("cairn_client_device_received_bytes_total", "What was received from devices."),
        counter("cairn_client_device_handshakes_total", "TLS handshakes with nodes."),
        counter("cairn_client_device_refused_total", "Connections to devices that were refused."),
        counter("cairn_client_device_wrong_key_total", "Connections on which another peer answered in the place of the device."),
        counter("cairn_client_throttled_operations_total", "Operations that have waited for a limit of their volume."),
        counter("cairn_client_read_ahead_bytes_total", "Data that was read ahead of sequential reads."),
        counter("cairn_client_read_ahead_used_bytes_total", "The part of it that a guest has asked for afterwards."),
        counter("cairn_client_written_back_bytes_total", "Data that reads have written back, before the replicas were compared."),
        counter("cairn_client_copied_bytes_total", "Data that this client has copied between replicas. Fetches are left out."),
        counter("cairn_client_copied_hole_bytes_total", "Holes that it has had copied."),
        counter("cairn_client_damaged_bytes_total", "Data that a replica could not read."),
        counter("cairn_client_repaired_bytes_total", "The part of it that was repaired from another replica."),
        counter("cairn_client_meta_requests_total", "Requests to the metadata servers."),
        gauge("cairn_client_wrong_cluster", "1 while the metadata servers belong to another cluster, or to an older incarnation."),
        gauge("cairn_client_thread_volumes", "Volumes of each thread."),
        counter("cairn_client_thread_operations_total", "Operations of each thread."),
        counter("cairn_client_thread_busy_seconds_total", "The time in which each thread had work."),
        counter("cairn_client_system_calls_total", "System calls of the threads, by call."),
    ]),
    ("Exports.", &[
        gauge("cairn_export_connections", "NBD connections."),
        gauge("cairn_export_vhost_connections", "vhost-user connections."),
        gauge("cairn_export_block_devices", "Block devices, by state: serving, waiting, following or lost."),
        counter("cairn_export_block_reconnects_total", "New sockets for block devices, as after a restart."),
        counter("cairn_export_refused_total", "Connections of guests that were refused."),
        gauge("cairn_export_held_bytes", "Memory of guests' requests and answers."),
        counter("cairn_export_broken_rings_total", "vhost-user rings that broke the protocol."),
        counter("cairn_export_freeze_failures_total", "Guests that could not be frozen for a snapshot."),
    ]),
    ("Exports, for each open `volume`. The label `op` is `read` or `write`.", &[
        histogram("cairn_volume_operation_seconds", "The latency that the volume's guests see."),
        counter("cairn_volume_bytes_total", "Data that they have read and written."),
        counter("cairn_volume_errors_total", "Reads and writes that ended with an error."),
        counter("cairn_volume_limited_seconds_total", "The time that operations have waited for the volume's limits, added up."),
    ]),
    ("Movers.", &[
        gauge("cairn_mover_jobs", "Jobs that the mover works on."),
        counter("cairn_mover_jobs_total", "Jobs that it has ended, by `kind` and `result`."),
        counter("cairn_mover_retries_total", "Jobs that it has begun again, because cluster or store was away."),
        counter("cairn_mover_requests_total", "Requests to each `store`."),
        counter("cairn_mover_sent_bytes_total", "What was uploaded to each `store`."),
        counter("cairn_mover_received_bytes_total", "What was downloaded from each `store`."),
    ]),
    ("Every process.", &[
        gauge("cairn_build_info", "Always 1. The labels have the `service` and its `version`."),
        counter("cairn_http_refused_total", "HTTP requests that were refused."),
    ]),
];
