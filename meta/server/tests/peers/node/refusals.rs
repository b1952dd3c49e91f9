//! What a node does not start with.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn devices_that_cannot_be_used_are_refused_with_message() {
    let dir = tempfile::tempdir().unwrap();
    let meta = Meta::start(dir.path()).await;
    let served = Served::start(config(dir.path(), &meta.address)).await;
    meta.device().await;
    let error = refusal(config(dir.path(), &meta.address)).await;
    assert!(
        matches!(
            error,
            NodeError::Device {
                error: DeviceError::InUse,
                ..
            }
        ),
        "{error}"
    );
    served.running.stop().await;

    let path = dir.path().join("device");
    std::fs::copy(&path, dir.path().join("copy")).unwrap();
    let mut twice = config(dir.path(), &meta.address);
    twice.devices.push(DeviceConfig::new(dir.path().join("copy")));
    let error = refusal(twice).await;
    assert!(error.to_string().contains("one is a copy of the other"), "{error}");

    let file = std::fs::OpenOptions::new().write(true).open(&path).unwrap();
    file.set_len(100 << 20).unwrap();
    let error = refusal(config(dir.path(), &meta.address)).await;
    assert!(
        matches!(
            error,
            NodeError::Store {
                error: OpenError::Truncated { .. },
                ..
            }
        ),
        "{error}"
    );
    file.write_all_at(&[0xab; 1 << 20], 0).unwrap();
    let error = refusal(config(dir.path(), &meta.address)).await;
    assert!(
        matches!(
            error,
            NodeError::Store {
                error: OpenError::Foreign { .. },
                ..
            }
        ),
        "{error}"
    );
    assert!(error.to_string().contains(&path.display().to_string()), "{error}");
    meta.running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_of_another_cluster_is_not_served() {
    let dir = tempfile::tempdir().unwrap();
    let meta = Meta::start(dir.path()).await;
    let served = Served::start(config(dir.path(), &meta.address)).await;
    meta.device().await;
    served.running.stop().await;
    meta.running.stop().await;

    let other = tempfile::tempdir().unwrap();
    let meta = Meta::start_of(ClusterId([6; 16]), other.path()).await;
    let error = refusal(NodeConfig {
        meta: meta.client(),
        ..config(dir.path(), &meta.address)
    })
    .await
    .to_string();
    assert!(
        error.contains("belongs to cluster") && error.contains("cairn meta recover"),
        "{error}"
    );
    assert!(!error.contains("format"), "{error}");
    meta.running.stop().await;
}
