//! Programs that open volumes with the library.

use super::*;

#[test]
fn library_client_reads_back_its_writes_and_shuts_down_cleanly() {
    let mut world = start();
    let client = library::Client::from(world.running.take().unwrap());
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        assert_eq!(
            client.open("none").await.unwrap_err(),
            OpenError::NotFound("none".to_string())
        );
        let volume = client.open("disk").await.unwrap();
        assert_eq!(volume.size(), ByteSize(SIZE as u64));
        volume.write(8192, Bytes::from(vec![4; 4096])).await.unwrap();
        volume.flush().await.unwrap();
        assert_eq!(volume.read(8192, 4096).await.unwrap(), vec![4; 4096]);
        volume.discard(8192, 4096).await.unwrap();
        assert_eq!(volume.read(8192, 4096).await.unwrap(), vec![0; 4096]);
        let too_long = Bytes::from(vec![0; 33 << 20]);
        assert!(matches!(volume.write(0, too_long).await, Err(VolumeError::Invalid(_))));
        volume.close().await;
        let again = client.open("disk").await.unwrap();
        drop(again);
        assert_eq!(
            client.shut_down().await,
            Ok(ShutdownSummary {
                unfinished: 0,
                unreleased: 0
            })
        );
    });
    assert_eq!((world.count("open disk"), world.count("close")), (2, 2));
}

#[test]
fn cancelled_open_leaves_no_volume_open() {
    let mut world = start();
    let client = library::Client::from(world.running.take().unwrap());
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.unwrap().block_on(async {
        let mut early = Box::pin(client.open("disk"));
        ask_and_go_on(&mut early).await;
        drop(early);
        wait("its end", || world.count("close") == 1);

        // Now the answer has come, and nobody looks at it any more.
        let mut late = Box::pin(client.open("disk"));
        ask_and_go_on(&mut late).await;
        wait("the second open", || world.count("open disk") == 2);
        let other = client.open("other").await.unwrap();
        drop(late);
        wait("its end", || world.count("close") == 2);
        other.close().await;
    });
}

async fn ask_and_go_on(question: &mut (impl Future + Unpin)) {
    tokio::select! {
        biased;
        _ = question => (),
        () = std::future::ready(()) => (),
    }
}

#[test]
fn request_to_exited_thread_returns_error() {
    for panics in [false, true] {
        let mut world = start();
        let client = library::Client::from(world.running.take().unwrap());
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap();
        runtime.block_on(async {
            let volume = client.open("disk").await.unwrap();
            if panics {
                let shared = world.shared.clone();
                let poisoned = std::thread::spawn(move || {
                    let _held = shared.lock().unwrap();
                    panic!("so that the core panics too");
                });
                assert!(poisoned.join().is_err());
            }
            assert_eq!(client.clone().shut_down().await.is_err(), panics);
            let asked = async {
                assert_eq!(volume.read(0, 512).await, Err(VolumeError::Shutdown));
                assert_eq!(client.open("disk").await.unwrap_err(), OpenError::Shutdown);
                volume.close().await;
            };
            tokio::time::timeout(BOUND, asked).await.expect("nobody answers");
        });
    }
}
