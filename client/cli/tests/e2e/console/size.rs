//! Pages don't grow with the cluster.

use std::time::Instant;

use cairn_api::MetaClient;
use cairn_proto::units::ByteSize;
use cairn_testkit::dev::DevOptions;
use cairn_testkit::process;
use cairn_trust::Credential;
use tokio::task::JoinSet;

use super::{Server, Session, fetch, set_up};
use crate::support::cluster::{ends, json};
use crate::support::{cairn, start_with};

const VOLUMES: usize = 10_000;
const CREATORS: usize = 16;
const PAGE_BYTES_MAX: usize = 500 << 10;

/// As long as a name may be.
fn name(index: usize) -> String {
    format!("vm{index:05}-{}", "x".repeat(120))
}

async fn create_volumes(credential: &Credential) {
    let meta = MetaClient::of(credential);
    let mut creators = JoinSet::new();
    for first in 1..=CREATORS {
        let meta = meta.clone();
        creators.spawn(async move {
            for index in (first..VOLUMES).step_by(CREATORS) {
                let request = cairn_ops::volumes::create_request(&name(index), ByteSize(1 << 20), 3);
                meta.create_volume(request).await.unwrap();
            }
        });
    }
    creators.join_all().await;
}

#[test]
fn no_page_is_above_500_kib_with_10_000_volumes() {
    if !set_up() {
        return;
    }
    let mut dev = start_with(DevOptions::new(cairn()).device_size("64G").args(&["--metas", "1"]));
    let console = Server::start(&mut dev.cairn(&["console"]));
    let session = Session::open(&console.word_after("Open "));
    // It would make a socket for each volume.
    process::freeze(dev.main_pid());
    let credential = Credential::load(dev.path().join("operator.cairn")).unwrap();
    tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(create_volumes(&credential));
    ends(&dev, 0, &format!("snapshot create {}@first", name(1)));

    let began = Instant::now();
    session.sees("volumes", "1 to 50 of 10,000");
    println!("the first list of all volumes took {:.0?}", began.elapsed());
    session.sees("volumes?page=200", &name(9999));
    assert!(!session.sees("volumes?q=04711", &name(4711)).contains(&name(4712)));
    let devices = json(&dev, &["device", "list"]);
    let pages = format!(
        " problems problem?code=volumes-degraded volumes volumes?sort=use volumes?sort=iops volumes?sort=latency \
         volumes?q=99 volume?name={} trash devices node?name=node-1 device?name={} exports tenants events guide \
         backups schedules do?what=drain-node&on=node-1",
        name(1),
        devices["devices"][0]["uuid"].as_str().unwrap()
    );
    measure(&session, "healthy", &pages);
    dev.kill("node-3");
    session.sees("", "volumes are degraded.");
    measure(&session, "degraded", &pages);
    dev.kill_all();
}

/// Checks the size of each page, and prints the time of its first request and of two more.
fn measure(session: &Session, state: &str, pages: &str) {
    for page in pages.split(' ') {
        let mut bytes = 0;
        let times = [(); 3].map(|()| {
            let (code, answer) = fetch(session.request(page).args(["--write-out", "\n%{time_total}"]));
            bytes = answer.len();
            assert!(code == 200 && bytes <= PAGE_BYTES_MAX, "{page}: {code}, {bytes} bytes");
            answer.lines().last().unwrap().parse::<f64>().unwrap() * 1000.0
        });
        println!("{state:8} /{page:30.30} {:4} KiB {times:5.0?} ms", bytes >> 10);
    }
}
