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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#no-leader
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#no-leader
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#health-unknown
  - interval: 1m
    input_series:
      - {series: 'cairn_node_wrong_cluster{job="cairn",instance="host-1:9402"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnWrongCluster, eval_time: 1m}
      - {alertname: CairnWrongCluster, eval_time: 3m}
      - alertname: CairnWrongCluster
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: wrong-cluster, severity: critical, subject: "host-1:9402"}
            exp_annotations:
              summary: Nodes or exports reach metadata servers of a different cluster, or from before a recovery
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#wrong-cluster
  - interval: 1m
    input_series:
      - {series: 'cairn_client_wrong_cluster{job="cairn",instance="host-1:9402"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnWrongCluster, eval_time: 1m}
      - {alertname: CairnWrongCluster, eval_time: 3m}
      - alertname: CairnWrongCluster
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: wrong-cluster, severity: critical, subject: "host-1:9402"}
            exp_annotations:
              summary: Nodes or exports reach metadata servers of a different cluster, or from before a recovery
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#wrong-cluster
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#meta-down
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#meta-few
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="root-exposed"}', values: 0 1x30 0}
    alert_rule_test:
      - {alertname: CairnRootExposed, eval_time: 30m}
      - {alertname: CairnRootExposed, eval_time: 32m}
      - alertname: CairnRootExposed
        eval_time: 31m
        exp_alerts:
          - exp_labels: {job: cairn, code: root-exposed, severity: warning}
            exp_annotations:
              summary: A removed host still has a valid cluster key
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#root-exposed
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#meta-slow
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="meta-disk-low"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnMetaDiskLow, eval_time: 1m}
      - {alertname: CairnMetaDiskLow, eval_time: 3m}
      - alertname: CairnMetaDiskLow
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: meta-disk-low, severity: warning}
            exp_annotations:
              summary: The file system of a metadata server is low on space or inodes
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#meta-disk-low
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="meta-disk-full"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnMetaDiskFull, eval_time: 1m}
      - {alertname: CairnMetaDiskFull, eval_time: 3m}
      - alertname: CairnMetaDiskFull
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: meta-disk-full, severity: critical}
            exp_annotations:
              summary: The file system of a metadata server is full, and the server runs on its reserve
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#meta-disk-full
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#clock-wrong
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#backup-old
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="receiver-failing",subject="ops"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnReceiverFailing, eval_time: 1m}
      - {alertname: CairnReceiverFailing, eval_time: 3m}
      - alertname: CairnReceiverFailing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: receiver-failing, severity: warning, subject: ops}
            exp_annotations:
              summary: Notifications or heartbeats can't be delivered to a receiver
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#receiver-failing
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#no-mover
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="store-full"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnStoreFull, eval_time: 1m}
      - {alertname: CairnStoreFull, eval_time: 3m}
      - alertname: CairnStoreFull
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: store-full, severity: warning}
            exp_annotations:
              summary: A backup has failed because its store is full
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#store-full
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="store-nearly-full"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnStoreNearlyFull, eval_time: 1m}
      - {alertname: CairnStoreNearlyFull, eval_time: 3m}
      - alertname: CairnStoreNearlyFull
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: store-nearly-full, severity: warning}
            exp_annotations:
              summary: A backup store has little free space left
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#store-nearly-full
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#backup-failing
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#backup-late
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="backup-unscheduled"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnBackupUnscheduled, eval_time: 1m}
      - {alertname: CairnBackupUnscheduled, eval_time: 3m}
      - alertname: CairnBackupUnscheduled
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: backup-unscheduled, severity: warning}
            exp_annotations:
              summary: A volume had scheduled backups, and has no backup schedule now
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#backup-unscheduled
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="protection-lacking"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnProtectionLacking, eval_time: 1m}
      - {alertname: CairnProtectionLacking, eval_time: 3m}
      - alertname: CairnProtectionLacking
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: protection-lacking, severity: warning}
            exp_annotations:
              summary: A volume has less protection than is requested for it
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#protection-lacking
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#backup-damaged
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="mirror-split"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnMirrorSplit, eval_time: 1m}
      - {alertname: CairnMirrorSplit, eval_time: 3m}
      - alertname: CairnMirrorSplit
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: mirror-split, severity: critical}
            exp_annotations:
              summary: Both clusters are the primary of a mirror (split brain)
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#mirror-split
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="mirror-no-primary"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnMirrorNoPrimary, eval_time: 1m}
      - {alertname: CairnMirrorNoPrimary, eval_time: 3m}
      - alertname: CairnMirrorNoPrimary
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: mirror-no-primary, severity: warning}
            exp_annotations:
              summary: A mirror has no primary, or its role is undecided after a recovery
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#mirror-no-primary
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="mirror-failing"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnMirrorFailing, eval_time: 1m}
      - {alertname: CairnMirrorFailing, eval_time: 3m}
      - alertname: CairnMirrorFailing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: mirror-failing, severity: warning}
            exp_annotations:
              summary: The rounds of a mirror fail, or its peer is unreachable
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#mirror-failing
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="mirror-late"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnMirrorLate, eval_time: 1m}
      - {alertname: CairnMirrorLate, eval_time: 3m}
      - alertname: CairnMirrorLate
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: mirror-late, severity: warning}
            exp_annotations:
              summary: The last complete point of a mirror is older than two intervals
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#mirror-late
  # Each subject has its own alert, and the link follows the external label.
  - interval: 1m
    external_labels: {cairn_console: "https://console.example:7480"}
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="node-down"}', values: 0 0 0 0}
      - {series: 'cairn_meta_problem{job="cairn",code="node-down",subject="host-1"}', values: _ 1 1 stale}
      - {series: 'cairn_meta_problem{job="cairn",code="node-down",subject="host-2"}', values: _ _ 1 stale}
    alert_rule_test:
      - {alertname: CairnNodeDown, eval_time: 1m}
      - {alertname: CairnNodeDown, eval_time: 3m}
      - alertname: CairnNodeDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: node-down, severity: warning, subject: host-1}
            exp_annotations:
              summary: A storage node is down (no heartbeat)
              runbook_url: https://console.example:7480/guide?name=troubleshooting#node-down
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#node-without-device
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#device-down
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#device-failed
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#device-lost-writes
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#device-revoked
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="disk-warning"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnDiskWarning, eval_time: 1m}
      - {alertname: CairnDiskWarning, eval_time: 3m}
      - alertname: CairnDiskWarning
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: disk-warning, severity: warning}
            exp_annotations:
              summary: A disk reports a SMART or NVMe warning
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#disk-warning
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="disk-worn"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnDiskWorn, eval_time: 1m}
      - {alertname: CairnDiskWorn, eval_time: 3m}
      - alertname: CairnDiskWorn
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: disk-worn, severity: warning}
            exp_annotations:
              summary: A disk has used at least 90 % of its rated write endurance
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#disk-worn
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="duplicate-identity"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnDuplicateIdentity, eval_time: 1m}
      - {alertname: CairnDuplicateIdentity, eval_time: 3m}
      - alertname: CairnDuplicateIdentity
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: duplicate-identity, severity: warning}
            exp_annotations:
              summary: Two processes claim the same device, name or id, as after a host was cloned
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#duplicate-identity
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="no-rebuild-room"}', values: 0 1x30 0}
    alert_rule_test:
      - {alertname: CairnNoRebuildRoom, eval_time: 30m}
      - {alertname: CairnNoRebuildRoom, eval_time: 32m}
      - alertname: CairnNoRebuildRoom
        eval_time: 31m
        exp_alerts:
          - exp_labels: {job: cairn, code: no-rebuild-room, severity: notice}
            exp_annotations:
              summary: The other hosts lack the space to rebuild the replicas of a lost host
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#no-rebuild-room
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="no-overwrite-room"}', values: 0 1x30 0}
    alert_rule_test:
      - {alertname: CairnNoOverwriteRoom, eval_time: 30m}
      - {alertname: CairnNoOverwriteRoom, eval_time: 32m}
      - alertname: CairnNoOverwriteRoom
        eval_time: 31m
        exp_alerts:
          - exp_labels: {job: cairn, code: no-overwrite-room, severity: notice}
            exp_annotations:
              summary: The data fits only because it is compressed, so overwrites can fill the devices
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#no-overwrite-room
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#device-damaged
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#nearly-full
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#pool-full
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#replicas-misplaced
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#scrub-overdue
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="compression-behind"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnCompressionBehind, eval_time: 1m}
      - {alertname: CairnCompressionBehind, eval_time: 3m}
      - alertname: CairnCompressionBehind
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: compression-behind, severity: warning}
            exp_annotations:
              summary: Cold data has waited too long for compression on a device
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#compression-behind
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#volumes-unavailable
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="writes-missing"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnWritesMissing, eval_time: 1m}
      - {alertname: CairnWritesMissing, eval_time: 3m}
      - alertname: CairnWritesMissing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: writes-missing, severity: critical}
            exp_annotations:
              summary: A volume may lack acknowledged writes, and waits for a device or an operator
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#writes-missing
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#one-replica-left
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#volumes-degraded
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#no-spare
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="admission-needed"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnAdmissionNeeded, eval_time: 1m}
      - {alertname: CairnAdmissionNeeded, eval_time: 3m}
      - alertname: CairnAdmissionNeeded
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: admission-needed, severity: warning}
            exp_annotations:
              summary: A locked snapshot needs a storage node whose credential is not admitted
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#admission-needed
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#volumes-damaged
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#repair-worker-at-work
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#guest-waits
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="guest-errors"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnGuestErrors, eval_time: 1m}
      - {alertname: CairnGuestErrors, eval_time: 3m}
      - alertname: CairnGuestErrors
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: guest-errors, severity: critical}
            exp_annotations:
              summary: A guest has received an I/O error
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#guest-errors
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="tenant-guests"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnTenantGuests, eval_time: 1m}
      - {alertname: CairnTenantGuests, eval_time: 3m}
      - alertname: CairnTenantGuests
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: tenant-guests, severity: notice}
            exp_annotations:
              summary: Guests of a tenant are blocked or have received errors, and the tenant may be the cause
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#tenant-guests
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#origin-unreachable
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#schedule-failing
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#tenant-full
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="service-impaired"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnServiceImpaired, eval_time: 1m}
      - {alertname: CairnServiceImpaired, eval_time: 3m}
      - alertname: CairnServiceImpaired
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: service-impaired, severity: warning}
            exp_annotations:
              summary: A service runs without an optional part, such as its metrics port or its log file
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#service-impaired
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="service-fallback"}', values: 0 1x60 0}
    alert_rule_test:
      - {alertname: CairnServiceFallback, eval_time: 60m}
      - {alertname: CairnServiceFallback, eval_time: 62m}
      - alertname: CairnServiceFallback
        eval_time: 61m
        exp_alerts:
          - exp_labels: {job: cairn, code: service-fallback, severity: notice}
            exp_annotations:
              summary: A service uses a slower or less robust fallback
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#service-fallback
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="volume-slow"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnVolumeSlow, eval_time: 1m}
      - {alertname: CairnVolumeSlow, eval_time: 3m}
      - alertname: CairnVolumeSlow
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: volume-slow, severity: warning}
            exp_annotations:
              summary: The I/O of a volume takes far longer than usual
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#volume-slow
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#versions-mixed
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="few-replicas"}', values: 0 1x30 0}
    alert_rule_test:
      - {alertname: CairnFewReplicas, eval_time: 30m}
      - {alertname: CairnFewReplicas, eval_time: 32m}
      - alertname: CairnFewReplicas
        eval_time: 31m
        exp_alerts:
          - exp_labels: {job: cairn, code: few-replicas, severity: notice}
            exp_annotations:
              summary: A volume has fewer replicas than its profile or the cluster's default
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#few-replicas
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
              summary: An import or a copy of a volume was interrupted, or a metadata recovery has lost its settings
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#volume-unfinished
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#recovering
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#metadata-behind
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#volumes-not-served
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#newer-replica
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#origin-missing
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#attachment-unknown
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#device-slow
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="path-failing"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnPathFailing, eval_time: 1m}
      - {alertname: CairnPathFailing, eval_time: 3m}
      - alertname: CairnPathFailing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: path-failing, severity: warning}
            exp_annotations:
              summary: A network path between two running processes is failing
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#path-failing
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="copy-stalled"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnCopyStalled, eval_time: 1m}
      - {alertname: CairnCopyStalled, eval_time: 3m}
      - alertname: CairnCopyStalled
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: copy-stalled, severity: warning}
            exp_annotations:
              summary: A rebuild or a move of a replica makes no progress
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#copy-stalled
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
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#export-down
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="nvme-path-missing"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnNvmePathMissing, eval_time: 1m}
      - {alertname: CairnNvmePathMissing, eval_time: 3m}
      - alertname: CairnNvmePathMissing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: nvme-path-missing, severity: critical}
            exp_annotations:
              summary: An NVMe host has no path to the export that serves its volume
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#nvme-path-missing
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="nvme-path-down"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnNvmePathDown, eval_time: 1m}
      - {alertname: CairnNvmePathDown, eval_time: 3m}
      - alertname: CairnNvmePathDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: nvme-path-down, severity: warning}
            exp_annotations:
              summary: Volumes have lost an NVMe path
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#nvme-path-down
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="nvme-denial-pending"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnNvmeDenialPending, eval_time: 1m}
      - {alertname: CairnNvmeDenialPending, eval_time: 3m}
      - alertname: CairnNvmeDenialPending
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: nvme-denial-pending, severity: warning}
            exp_annotations:
              summary: A denied NVMe host may still write to a volume
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#nvme-denial-pending
  - interval: 1m
    input_series:
      - {series: 'cairn_meta_problem{job="cairn",code="nvme-hosts-unconfirmed"}', values: 0 1x1 0}
    alert_rule_test:
      - {alertname: CairnNvmeHostsUnconfirmed, eval_time: 1m}
      - {alertname: CairnNvmeHostsUnconfirmed, eval_time: 3m}
      - alertname: CairnNvmeHostsUnconfirmed
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: cairn, code: nvme-hosts-unconfirmed, severity: warning}
            exp_annotations:
              summary: NVMe hosts must be allowed again after a metadata recovery
              runbook_url: http://127.0.0.1:7480/guide?name=troubleshooting#nvme-hosts-unconfirmed
