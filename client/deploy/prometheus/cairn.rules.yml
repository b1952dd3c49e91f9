# Alerts for Cairn: one for each problem code. They assume one Prometheus job for each cluster.
# `cairn health list` names the subjects, and `cairn health mute` ends an alert. `runbook` is a page of the guide.
groups:
  - name: cairn
    rules:
      # One server that is cut off sees no leader either. Servers that are all dead report nothing.
      - alert: CairnNoLeader
        expr: >-
          max by (job) (last_over_time(cairn_meta_problem{code="no-leader"}[1d]))
          unless max by (job) (cairn_meta_leader) == 1
        for: 1m
        labels: {code: no-leader, severity: critical}
        annotations:
          summary: No majority of the metadata servers runs, or they can't reach each other
          runbook: operate/troubleshooting.md#no-leader
      - alert: CairnHealthUnknown
        expr: max by (job) (cairn_meta_problem{code="health-unknown"}) > 0
        for: 5m
        labels: {code: health-unknown, severity: warning}
        annotations:
          summary: A new leader has not heard everybody yet, or the leader does not answer
          runbook: operate/troubleshooting.md#health-unknown
      # The wrong servers do not know of it.
      - alert: CairnWrongCluster
        expr: max by (job) (cairn_node_wrong_cluster > 0 or cairn_client_wrong_cluster > 0)
        for: 1m
        labels: {code: wrong-cluster, severity: critical}
        annotations:
          summary: The metadata servers belong to another cluster than the nodes and exports, or to an older incarnation
          runbook: operate/troubleshooting.md#wrong-cluster
      - alert: CairnMetaDown
        expr: max by (job) (cairn_meta_problem{code="meta-down"}) > 0
        for: 1m
        labels: {code: meta-down, severity: warning}
        annotations:
          summary: A metadata server does not answer the leader
          runbook: operate/troubleshooting.md#meta-down
      - alert: CairnMetaFew
        expr: max by (job) (cairn_meta_problem{code="meta-few"}) > 0
        for: 30m
        labels: {code: meta-few, severity: warning}
        annotations:
          summary: The cluster has fewer than three metadata servers
          runbook: operate/troubleshooting.md#meta-few
      - alert: CairnMetaSlow
        expr: max by (job) (cairn_meta_problem{code="meta-slow"}) > 0
        for: 1m
        labels: {code: meta-slow, severity: warning}
        annotations:
          summary: Each recent change of the metadata took over 0.5 s
          runbook: operate/troubleshooting.md#meta-slow
      - alert: CairnClockWrong
        expr: max by (job) (cairn_meta_problem{code="clock-wrong"}) > 0
        for: 1m
        labels: {code: clock-wrong, severity: warning}
        annotations:
          summary: The clock of a metadata server differs from the others
          runbook: operate/troubleshooting.md#clock-wrong
      - alert: CairnBackupOld
        expr: max by (job) (cairn_meta_problem{code="backup-old"}) > 0
        for: 1m
        labels: {code: backup-old, severity: warning}
        annotations:
          summary: The leader has written no backup of the metadata for 26 hours
          runbook: operate/troubleshooting.md#backup-old
      - alert: CairnNoMover
        expr: max by (job) (cairn_meta_problem{code="no-mover"}) > 0
        for: 1m
        labels: {code: no-mover, severity: warning}
        annotations:
          summary: No running mover has a store that is needed
          runbook: operate/troubleshooting.md#no-mover
      - alert: CairnBackupFailing
        expr: max by (job) (cairn_meta_problem{code="backup-failing"}) > 0
        for: 1m
        labels: {code: backup-failing, severity: warning}
        annotations:
          summary: The last backup of a volume, or the last sweep, has failed
          runbook: operate/troubleshooting.md#backup-failing
      - alert: CairnBackupLate
        expr: max by (job) (cairn_meta_problem{code="backup-late"}) > 0
        for: 1m
        labels: {code: backup-late, severity: warning}
        annotations:
          summary: A backup is older than two intervals of its schedule
          runbook: operate/troubleshooting.md#backup-late
      - alert: CairnBackupDamaged
        expr: max by (job) (cairn_meta_problem{code="backup-damaged"}) > 0
        for: 1m
        labels: {code: backup-damaged, severity: warning}
        annotations:
          summary: A backup is damaged, or lacks blocks
          runbook: operate/troubleshooting.md#backup-damaged
      - alert: CairnNodeDown
        expr: max by (job) (cairn_meta_problem{code="node-down"}) > 0
        for: 1m
        labels: {code: node-down, severity: warning}
        annotations:
          summary: A storage node sends no heartbeat
          runbook: operate/troubleshooting.md#node-down
      - alert: CairnNodeWithoutDevice
        expr: max by (job) (cairn_meta_problem{code="node-without-device"}) > 0
        for: 1m
        labels: {code: node-without-device, severity: warning}
        annotations:
          summary: A node runs, but has no device in use
          runbook: operate/troubleshooting.md#node-without-device
      - alert: CairnDeviceDown
        expr: max by (job) (cairn_meta_problem{code="device-down"}) > 0
        for: 1m
        labels: {code: device-down, severity: warning}
        annotations:
          summary: A node is up, but does not serve one of its devices
          runbook: operate/troubleshooting.md#device-down
      - alert: CairnDeviceFailed
        expr: max by (job) (cairn_meta_problem{code="device-failed"}) > 0
        for: 1m
        labels: {code: device-failed, severity: warning}
        annotations:
          summary: A device can't acknowledge writes, or has not answered for 60 s
          runbook: operate/troubleshooting.md#device-failed
      - alert: CairnDeviceLostWrites
        expr: max by (job) (cairn_meta_problem{code="device-lost-writes"}) > 0
        for: 1m
        labels: {code: device-lost-writes, severity: critical}
        annotations:
          summary: A device came back without writes that it had acknowledged
          runbook: operate/troubleshooting.md#device-lost-writes
      - alert: CairnDeviceRevoked
        expr: max by (job) (cairn_meta_problem{code="device-revoked"}) > 0
        for: 1m
        labels: {code: device-revoked, severity: warning}
        annotations:
          summary: The credential of a device's node was revoked, and the device still has replicas
          runbook: operate/troubleshooting.md#device-revoked
      - alert: CairnDeviceDamaged
        expr: max by (job) (cairn_meta_problem{code="device-damaged"}) > 0
        for: 1m
        labels: {code: device-damaged, severity: warning}
        annotations:
          summary: A device has blocks, or parts of its own metadata, that can't be read as they were written
          runbook: operate/troubleshooting.md#device-damaged
      - alert: CairnNearlyFull
        expr: max by (job) (cairn_meta_problem{code="nearly-full"}) > 0
        for: 1m
        labels: {code: nearly-full, severity: warning}
        annotations:
          summary: A device is at least 80 % full, or the devices of a medium will be full within 14 days
          runbook: operate/troubleshooting.md#nearly-full
      - alert: CairnPoolFull
        expr: max by (job) (cairn_meta_problem{code="pool-full"}) > 0
        for: 1m
        labels: {code: pool-full, severity: critical}
        annotations:
          summary: A device is 95 % full, or too few devices of a medium are below 90 % to take a new volume
          runbook: operate/troubleshooting.md#pool-full
      - alert: CairnReplicasMisplaced
        expr: max by (job) (cairn_meta_problem{code="replicas-misplaced"}) > 0
        for: 1m
        labels: {code: replicas-misplaced, severity: warning}
        annotations:
          summary: A profile, a label or a medium has changed, and no device can take the replicas that do not fit any more
          runbook: operate/troubleshooting.md#replicas-misplaced
      - alert: CairnScrubOverdue
        expr: max by (job) (cairn_meta_problem{code="scrub-overdue"}) > 0
        for: 1m
        labels: {code: scrub-overdue, severity: warning}
        annotations:
          summary: A scrub has not ended within scrub_interval
          runbook: operate/troubleshooting.md#scrub-overdue
      - alert: CairnVolumesUnavailable
        expr: max by (job) (cairn_meta_problem{code="volumes-unavailable"}) > 0
        for: 1m
        labels: {code: volumes-unavailable, severity: critical}
        annotations:
          summary: Too few replicas of a volume can be reached for a write quorum
          runbook: operate/troubleshooting.md#volumes-unavailable
      - alert: CairnOneReplicaLeft
        expr: max by (job) (cairn_meta_problem{code="one-replica-left"}) > 0
        for: 1m
        labels: {code: one-replica-left, severity: critical}
        annotations:
          summary: A volume should have several replicas, and only one is in sync and within reach
          runbook: operate/troubleshooting.md#one-replica-left
      - alert: CairnVolumesDegraded
        expr: max by (job) (cairn_meta_problem{code="volumes-degraded"}) > 0
        for: 30m
        labels: {code: volumes-degraded, severity: warning}
        annotations:
          summary: A volume has fewer replicas in sync than it should
          runbook: operate/troubleshooting.md#volumes-degraded
      - alert: CairnNoSpare
        expr: max by (job) (cairn_meta_problem{code="no-spare"}) > 0
        for: 1m
        labels: {code: no-spare, severity: warning}
        annotations:
          summary: A replica is lost, and no device in another failure domain has room for it
          runbook: operate/troubleshooting.md#no-spare
      - alert: CairnVolumesDamaged
        expr: max by (job) (cairn_meta_problem{code="volumes-damaged"}) > 0
        for: 10m
        labels: {code: volumes-damaged, severity: warning}
        annotations:
          summary: Blocks of a volume are damaged on some device, and are not repaired yet
          runbook: operate/troubleshooting.md#volumes-damaged
      - alert: CairnRepairWorkerAtWork
        expr: max by (job) (cairn_meta_problem{code="repair-worker-at-work"}) > 0
        for: 30m
        labels: {code: repair-worker-at-work, severity: notice}
        annotations:
          summary: A storage node repairs a volume that no guest uses
          runbook: operate/troubleshooting.md#repair-worker-at-work
      - alert: CairnGuestWaits
        expr: max by (job) (cairn_meta_problem{code="guest-waits"}) > 0
        for: 1m
        labels: {code: guest-waits, severity: critical}
        annotations:
          summary: A guest has waited for over 5 s
          runbook: operate/troubleshooting.md#guest-waits
      - alert: CairnOriginUnreachable
        expr: max by (job) (cairn_meta_problem{code="origin-unreachable"}) > 0
        for: 1m
        labels: {code: origin-unreachable, severity: critical}
        annotations:
          summary: No replica of a clone's origin can be reached
          runbook: operate/troubleshooting.md#origin-unreachable
      - alert: CairnScheduleFailing
        expr: max by (job) (cairn_meta_problem{code="schedule-failing"}) > 0
        for: 1m
        labels: {code: schedule-failing, severity: warning}
        annotations:
          summary: A scheduled snapshot was not taken
          runbook: operate/troubleshooting.md#schedule-failing
      - alert: CairnTenantFull
        expr: max by (job) (cairn_meta_problem{code="tenant-full"}) > 0
        for: 1m
        labels: {code: tenant-full, severity: notice}
        annotations:
          summary: A tenant has reached a quota
          runbook: operate/troubleshooting.md#tenant-full
      - alert: CairnVersionsMixed
        expr: max by (job) (cairn_meta_problem{code="versions-mixed"}) > 0
        for: 6h
        labels: {code: versions-mixed, severity: notice}
        annotations:
          summary: Servers run different versions of Cairn
          runbook: operate/troubleshooting.md#versions-mixed
      - alert: CairnVolumeUnfinished
        expr: max by (job) (cairn_meta_problem{code="volume-unfinished"}) > 0
        for: 1m
        labels: {code: volume-unfinished, severity: warning}
        annotations:
          summary: An import or a cairn volume copy was interrupted
          runbook: operate/troubleshooting.md#volume-unfinished
      - alert: CairnRecovering
        expr: max by (job) (cairn_meta_problem{code="recovering"}) > 0
        for: 1m
        labels: {code: recovering, severity: critical}
        annotations:
          summary: A recovery has begun, and is not finished
          runbook: operate/troubleshooting.md#recovering
      - alert: CairnMetadataBehind
        expr: max by (job) (cairn_meta_problem{code="metadata-behind"}) > 0
        for: 1m
        labels: {code: metadata-behind, severity: critical}
        annotations:
          summary: The metadata servers run on an old copy of their directories
          runbook: operate/troubleshooting.md#metadata-behind
      - alert: CairnVolumesNotServed
        expr: max by (job) (cairn_meta_problem{code="volumes-not-served"}) > 0
        for: 1m
        labels: {code: volumes-not-served, severity: warning}
        annotations:
          summary: The recovery has not found enough replicas of some volumes
          runbook: operate/troubleshooting.md#volumes-not-served
      - alert: CairnNewerReplica
        expr: max by (job) (cairn_meta_problem{code="newer-replica"}) > 0
        for: 1m
        labels: {code: newer-replica, severity: warning}
        annotations:
          summary: A device came back after the recovery, and may have newer data than what is served
          runbook: operate/troubleshooting.md#newer-replica
      - alert: CairnOriginMissing
        expr: max by (job) (cairn_meta_problem{code="origin-missing"}) > 0
        for: 1m
        labels: {code: origin-missing, severity: warning}
        annotations:
          summary: The recovery has not brought back the origin of a clone
          runbook: operate/troubleshooting.md#origin-missing
      - alert: CairnAttachmentUnknown
        expr: max by (job) (cairn_meta_problem{code="attachment-unknown"}) > 0
        for: 1m
        labels: {code: attachment-unknown, severity: warning}
        annotations:
          summary: A client uses a volume, but has not reported since the recovery
          runbook: operate/troubleshooting.md#attachment-unknown
      - alert: CairnDeviceSlow
        expr: max by (job) (cairn_meta_problem{code="device-slow"}) > 0
        for: 1m
        labels: {code: device-slow, severity: warning}
        annotations:
          summary: A device is much slower than its peers, or than its own past
          runbook: operate/troubleshooting.md#device-slow
      - alert: CairnExportDown
        expr: max by (job) (cairn_meta_problem{code="export-down"}) > 0
        for: 1m
        labels: {code: export-down, severity: critical}
        annotations:
          summary: An export with guests does not report
          runbook: operate/troubleshooting.md#export-down
