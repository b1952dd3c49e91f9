# promtool test rules cairn.rules.test.yml
# Each alert stays pending for its `for` duration, fires, and resolves when its problem clears.
rule_files: [cairn.rules.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="no-leader"}', values: 1 1 1 1}
      - {series: 'cairn_meta_leader{job="cairn"}', values: 1 0 0 1}
    alert_rule_test:
      - {alertname: CairnNoLeader, eval_time: 1m}
      - {alertname: CairnNoLeader, eval_time: 3m}
      - alertname: CairnNoLeader
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: no-leader, severity: critical}
            exp_annotations:
              summary: The metadata servers have no quorum because a majority is down or they can't reach each other
              runbook: operate/troubleshooting.md#no-leader
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="no-leader"}', values: 0 stale _ 0}
      - {series: 'cairn_meta_leader{job="cairn"}', values: 1 stale _ 1}
    alert_rule_test:
      - {alertname: CairnNoLeader, eval_time: 1m}
      - {alertname: CairnNoLeader, eval_time: 3m}
      - alertname: CairnNoLeader
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: no-leader, severity: critical}
            exp_annotations:
              summary: The metadata servers have no quorum because a majority is down or they can't reach each other
              runbook: operate/troubleshooting.md#no-leader
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="health-unknown"}', values: 0 1x5 0}
    alert_rule_test:
      - {alertname: CairnHealthUnknown, eval_time: 5m}
      - {alertname: CairnHealthUnknown, eval_time: 7m}
      - alertname: CairnHealthUnknown
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: cairn, code: health-unknown, severity: warning}
            exp_annotations:
              summary: Cluster health is unknown (the metadata leader is not responding, or was just elected)
              runbook: operate/troubleshooting.md#health-unknown
  - interval: 1m
    input_series:
      - {series: 'cairn_node_wrong_cluster{job="cairn"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnWrongCluster, eval_time: 1m}
      - {alertname: CairnWrongCluster, eval_time: 3m}
      - alertname: CairnWrongCluster
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: wrong-cluster, severity: critical}
            exp_annotations:
              summary: Nodes or exports reach metadata servers of a different cluster, or from before a recovery
              runbook: operate/troubleshooting.md#wrong-cluster
  - interval: 1m
    input_series:
      - {series: 'cairn_client_wrong_cluster{job="cairn"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnWrongCluster, eval_time: 1m}
      - {alertname: CairnWrongCluster, eval_time: 3m}
      - alertname: CairnWrongCluster
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: wrong-cluster, severity: critical}
            exp_annotations:
              summary: Nodes or exports reach metadata servers of a different cluster, or from before a recovery
              runbook: operate/troubleshooting.md#wrong-cluster
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="meta-down"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnMetaDown, eval_time: 1m}
      - {alertname: CairnMetaDown, eval_time: 3m}
      - alertname: CairnMetaDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: meta-down, severity: warning}
            exp_annotations:
              summary: A metadata server is not responding to the leader
              runbook: operate/troubleshooting.md#meta-down
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="meta-few"}', values: 0 1x30 0}
    alert_rule_test:
      - {alertname: CairnMetaFew, eval_time: 30m}
      - {alertname: CairnMetaFew, eval_time: 32m}
      - alertname: CairnMetaFew
        eval_time: 31m
        exp_alerts:
          - exp_labels: {job: cairn, code: meta-few, severity: warning}
            exp_annotations:
              summary: The cluster has fewer than three metadata servers
              runbook: operate/troubleshooting.md#meta-few
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="meta-slow"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnMetaSlow, eval_time: 1m}
      - {alertname: CairnMetaSlow, eval_time: 3m}
      - alertname: CairnMetaSlow
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: meta-slow, severity: warning}
            exp_annotations:
              summary: Metadata commits are slow (every recent commit took more than 0.5 s)
              runbook: operate/troubleshooting.md#meta-slow
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="clock-wrong"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnClockWrong, eval_time: 1m}
      - {alertname: CairnClockWrong, eval_time: 3m}
      - alertname: CairnClockWrong
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: clock-wrong, severity: warning}
            exp_annotations:
              summary: Clock skew detected between the metadata servers
              runbook: operate/troubleshooting.md#clock-wrong
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="backup-old"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnBackupOld, eval_time: 1m}
      - {alertname: CairnBackupOld, eval_time: 3m}
      - alertname: CairnBackupOld
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: backup-old, severity: warning}
            exp_annotations:
              summary: The cluster metadata has not been backed up for 26 hours
              runbook: operate/troubleshooting.md#backup-old
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="no-mover"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnNoMover, eval_time: 1m}
      - {alertname: CairnNoMover, eval_time: 3m}
      - alertname: CairnNoMover
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: no-mover, severity: warning}
            exp_annotations:
              summary: No running backup mover is configured for a store that a job or schedule needs
              runbook: operate/troubleshooting.md#no-mover
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="backup-failing"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnBackupFailing, eval_time: 1m}
      - {alertname: CairnBackupFailing, eval_time: 3m}
      - alertname: CairnBackupFailing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: backup-failing, severity: warning}
            exp_annotations:
              summary: The last backup of a volume, or the last sweep (garbage collection) of a backup store, failed
              runbook: operate/troubleshooting.md#backup-failing
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="backup-late"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnBackupLate, eval_time: 1m}
      - {alertname: CairnBackupLate, eval_time: 3m}
      - alertname: CairnBackupLate
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: backup-late, severity: warning}
            exp_annotations:
              summary: The latest backup of a volume is older than two intervals of its schedule
              runbook: operate/troubleshooting.md#backup-late
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="backup-damaged"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnBackupDamaged, eval_time: 1m}
      - {alertname: CairnBackupDamaged, eval_time: 3m}
      - alertname: CairnBackupDamaged
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: backup-damaged, severity: warning}
            exp_annotations:
              summary: A backup is damaged or is missing blocks
              runbook: operate/troubleshooting.md#backup-damaged
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="node-down"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnNodeDown, eval_time: 1m}
      - {alertname: CairnNodeDown, eval_time: 3m}
      - alertname: CairnNodeDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: node-down, severity: warning}
            exp_annotations:
              summary: A storage node is down (no heartbeat)
              runbook: operate/troubleshooting.md#node-down
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="node-without-device"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnNodeWithoutDevice, eval_time: 1m}
      - {alertname: CairnNodeWithoutDevice, eval_time: 3m}
      - alertname: CairnNodeWithoutDevice
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: node-without-device, severity: warning}
            exp_annotations:
              summary: A storage node is running but has no device in use
              runbook: operate/troubleshooting.md#node-without-device
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="device-down"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnDeviceDown, eval_time: 1m}
      - {alertname: CairnDeviceDown, eval_time: 3m}
      - alertname: CairnDeviceDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: device-down, severity: warning}
            exp_annotations:
              summary: A device is down although its storage node is up
              runbook: operate/troubleshooting.md#device-down
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="device-failed"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnDeviceFailed, eval_time: 1m}
      - {alertname: CairnDeviceFailed, eval_time: 3m}
      - alertname: CairnDeviceFailed
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: device-failed, severity: warning}
            exp_annotations:
              summary: A device can't complete writes, or has not responded for 60 s
              runbook: operate/troubleshooting.md#device-failed
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="device-lost-writes"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnDeviceLostWrites, eval_time: 1m}
      - {alertname: CairnDeviceLostWrites, eval_time: 3m}
      - alertname: CairnDeviceLostWrites
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: device-lost-writes, severity: critical}
            exp_annotations:
              summary: A device came back online without writes that it had acknowledged
              runbook: operate/troubleshooting.md#device-lost-writes
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="device-revoked"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnDeviceRevoked, eval_time: 1m}
      - {alertname: CairnDeviceRevoked, eval_time: 3m}
      - alertname: CairnDeviceRevoked
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: device-revoked, severity: warning}
            exp_annotations:
              summary: A device still holds replicas, but the credential of its node was revoked
              runbook: operate/troubleshooting.md#device-revoked
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="device-damaged"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnDeviceDamaged, eval_time: 1m}
      - {alertname: CairnDeviceDamaged, eval_time: 3m}
      - alertname: CairnDeviceDamaged
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: device-damaged, severity: warning}
            exp_annotations:
              summary: A device has corrupt or unreadable data blocks or metadata
              runbook: operate/troubleshooting.md#device-damaged
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="nearly-full"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnNearlyFull, eval_time: 1m}
      - {alertname: CairnNearlyFull, eval_time: 3m}
      - alertname: CairnNearlyFull
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: nearly-full, severity: warning}
            exp_annotations:
              summary: A device is at least 80 % full, or the devices of a medium will be full within 14 days
              runbook: operate/troubleshooting.md#nearly-full
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="pool-full"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnPoolFull, eval_time: 1m}
      - {alertname: CairnPoolFull, eval_time: 3m}
      - alertname: CairnPoolFull
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: pool-full, severity: critical}
            exp_annotations:
              summary: A device is 95 % full, or too few devices of a medium are below 90 % to place a new volume
              runbook: operate/troubleshooting.md#pool-full
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="replicas-misplaced"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnReplicasMisplaced, eval_time: 1m}
      - {alertname: CairnReplicasMisplaced, eval_time: 3m}
      - alertname: CairnReplicasMisplaced
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: replicas-misplaced, severity: warning}
            exp_annotations:
              summary: Replicas no longer match their profile, labels or medium, and no suitable device is available
              runbook: operate/troubleshooting.md#replicas-misplaced
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="scrub-overdue"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnScrubOverdue, eval_time: 1m}
      - {alertname: CairnScrubOverdue, eval_time: 3m}
      - alertname: CairnScrubOverdue
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: scrub-overdue, severity: warning}
            exp_annotations:
              summary: A device scrub did not finish within scrub_interval
              runbook: operate/troubleshooting.md#scrub-overdue
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="volumes-unavailable"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnVolumesUnavailable, eval_time: 1m}
      - {alertname: CairnVolumesUnavailable, eval_time: 3m}
      - alertname: CairnVolumesUnavailable
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: volumes-unavailable, severity: critical}
            exp_annotations:
              summary: A volume is unavailable because too few replicas are reachable for a write quorum
              runbook: operate/troubleshooting.md#volumes-unavailable
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="one-replica-left"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnOneReplicaLeft, eval_time: 1m}
      - {alertname: CairnOneReplicaLeft, eval_time: 3m}
      - alertname: CairnOneReplicaLeft
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: one-replica-left, severity: critical}
            exp_annotations:
              summary: A replicated volume has only one replica that is in sync and reachable
              runbook: operate/troubleshooting.md#one-replica-left
  # The leader changes meanwhile.
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",instance="a",code="volumes-degraded"}', values: 0 1x14 0x16}
      - {series: 'cairn_meta_problem{job="cairn",instance="b",code="volumes-degraded"}', values: 0x15 1x15 0}
    alert_rule_test:
      - {alertname: CairnVolumesDegraded, eval_time: 30m}
      - {alertname: CairnVolumesDegraded, eval_time: 32m}
      - alertname: CairnVolumesDegraded
        eval_time: 31m
        exp_alerts:
          - exp_labels: {job: cairn, code: volumes-degraded, severity: warning}
            exp_annotations:
              summary: A volume is degraded (fewer replicas in sync than configured)
              runbook: operate/troubleshooting.md#volumes-degraded
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="no-spare"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnNoSpare, eval_time: 1m}
      - {alertname: CairnNoSpare, eval_time: 3m}
      - alertname: CairnNoSpare
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: no-spare, severity: warning}
            exp_annotations:
              summary: A lost replica can't be rebuilt because no device in another failure domain has enough free space
              runbook: operate/troubleshooting.md#no-spare
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="volumes-damaged"}', values: 0 1x10 0}
    alert_rule_test:
      - {alertname: CairnVolumesDamaged, eval_time: 10m}
      - {alertname: CairnVolumesDamaged, eval_time: 12m}
      - alertname: CairnVolumesDamaged
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: cairn, code: volumes-damaged, severity: warning}
            exp_annotations:
              summary: A volume has corrupt blocks on a device that are not repaired yet
              runbook: operate/troubleshooting.md#volumes-damaged
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="repair-worker-at-work"}', values: 0 1x30 0}
    alert_rule_test:
      - {alertname: CairnRepairWorkerAtWork, eval_time: 30m}
      - {alertname: CairnRepairWorkerAtWork, eval_time: 32m}
      - alertname: CairnRepairWorkerAtWork
        eval_time: 31m
        exp_alerts:
          - exp_labels: {job: cairn, code: repair-worker-at-work, severity: notice}
            exp_annotations:
              summary: A storage node is repairing a volume that no guest is using
              runbook: operate/troubleshooting.md#repair-worker-at-work
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="guest-waits"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnGuestWaits, eval_time: 1m}
      - {alertname: CairnGuestWaits, eval_time: 3m}
      - alertname: CairnGuestWaits
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: guest-waits, severity: critical}
            exp_annotations:
              summary: Guest I/O has been blocked for more than 5 s
              runbook: operate/troubleshooting.md#guest-waits
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="origin-unreachable"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnOriginUnreachable, eval_time: 1m}
      - {alertname: CairnOriginUnreachable, eval_time: 3m}
      - alertname: CairnOriginUnreachable
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: origin-unreachable, severity: critical}
            exp_annotations:
              summary: No replica of a clone's origin snapshot is reachable
              runbook: operate/troubleshooting.md#origin-unreachable
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="schedule-failing"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnScheduleFailing, eval_time: 1m}
      - {alertname: CairnScheduleFailing, eval_time: 3m}
      - alertname: CairnScheduleFailing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: schedule-failing, severity: warning}
            exp_annotations:
              summary: A scheduled snapshot failed
              runbook: operate/troubleshooting.md#schedule-failing
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="tenant-full"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnTenantFull, eval_time: 1m}
      - {alertname: CairnTenantFull, eval_time: 3m}
      - alertname: CairnTenantFull
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: tenant-full, severity: notice}
            exp_annotations:
              summary: A tenant has reached a quota
              runbook: operate/troubleshooting.md#tenant-full
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="versions-mixed"}', values: 0 1x360 0}
    alert_rule_test:
      - {alertname: CairnVersionsMixed, eval_time: 360m}
      - {alertname: CairnVersionsMixed, eval_time: 362m}
      - alertname: CairnVersionsMixed
        eval_time: 361m
        exp_alerts:
          - exp_labels: {job: cairn, code: versions-mixed, severity: notice}
            exp_annotations:
              summary: Servers are running different versions of Cairn
              runbook: operate/troubleshooting.md#versions-mixed
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="volume-unfinished"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnVolumeUnfinished, eval_time: 1m}
      - {alertname: CairnVolumeUnfinished, eval_time: 3m}
      - alertname: CairnVolumeUnfinished
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: volume-unfinished, severity: warning}
            exp_annotations:
              summary: A volume is incomplete because an import or a cairn volume copy was interrupted
              runbook: operate/troubleshooting.md#volume-unfinished
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="recovering"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnRecovering, eval_time: 1m}
      - {alertname: CairnRecovering, eval_time: 3m}
      - alertname: CairnRecovering
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: recovering, severity: critical}
            exp_annotations:
              summary: A metadata recovery was started and has not been finished
              runbook: operate/troubleshooting.md#recovering
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="metadata-behind"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnMetadataBehind, eval_time: 1m}
      - {alertname: CairnMetadataBehind, eval_time: 3m}
      - alertname: CairnMetadataBehind
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: metadata-behind, severity: critical}
            exp_annotations:
              summary: The metadata servers are running on an outdated copy of their data directories
              runbook: operate/troubleshooting.md#metadata-behind
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="volumes-not-served"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnVolumesNotServed, eval_time: 1m}
      - {alertname: CairnVolumesNotServed, eval_time: 3m}
      - alertname: CairnVolumesNotServed
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: volumes-not-served, severity: warning}
            exp_annotations:
              summary: Some volumes are offline because the metadata recovery found too few of their replicas
              runbook: operate/troubleshooting.md#volumes-not-served
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="newer-replica"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnNewerReplica, eval_time: 1m}
      - {alertname: CairnNewerReplica, eval_time: 3m}
      - alertname: CairnNewerReplica
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: newer-replica, severity: warning}
            exp_annotations:
              summary: A device came online after the metadata recovery and may have newer data than is being served
              runbook: operate/troubleshooting.md#newer-replica
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="origin-missing"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnOriginMissing, eval_time: 1m}
      - {alertname: CairnOriginMissing, eval_time: 3m}
      - alertname: CairnOriginMissing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: origin-missing, severity: warning}
            exp_annotations:
              summary: The metadata recovery did not restore the origin snapshot of a clone
              runbook: operate/troubleshooting.md#origin-missing
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="attachment-unknown"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnAttachmentUnknown, eval_time: 1m}
      - {alertname: CairnAttachmentUnknown, eval_time: 3m}
      - alertname: CairnAttachmentUnknown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: attachment-unknown, severity: warning}
            exp_annotations:
              summary: A client is using a volume but has not reported since the metadata recovery
              runbook: operate/troubleshooting.md#attachment-unknown
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="device-slow"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnDeviceSlow, eval_time: 1m}
      - {alertname: CairnDeviceSlow, eval_time: 3m}
      - alertname: CairnDeviceSlow
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: device-slow, severity: warning}
            exp_annotations:
              summary: A device is much slower than its peers, or than it used to be
              runbook: operate/troubleshooting.md#device-slow
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="export-down"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnExportDown, eval_time: 1m}
      - {alertname: CairnExportDown, eval_time: 3m}
      - alertname: CairnExportDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: export-down, severity: critical}
            exp_annotations:
              summary: An export that serves volumes to guests is down
              runbook: operate/troubleshooting.md#export-down
