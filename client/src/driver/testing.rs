//! A test rig that runs the real driver with a mock core and mock metadata servers. Volumes are kept in memory, and
//! tests can inject actions.

#![allow(
    clippy::unwrap_used,
    missing_docs,
    reason = "it serves tests, and a panic is how a test fails"
)]

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairn_proto::checksum::ChecksumAlgorithm;
use cairn_proto::guests::Verdict;
use cairn_proto::identity::Serial;
use cairn_proto::ids::{ClusterId, Layer, VolumeId};
use cairn_proto::keys::ClusterKey;
use cairn_proto::layout::Layout;
use cairn_proto::message::Envelope;
use cairn_proto::quorum::Quorums;
use cairn_proto::time::Time;
use cairn_proto::units::ByteSize;
use cairn_trust::{Authority, Claims, Identity, Role};
use tokio::sync::mpsc;

use super::mailbox::{Command, Mailbox};
use super::meta::Job;
pub use super::meta::testing::{MetaCaller, QueuedCall};
use super::{Core, DeviceLoad, DriverHandle, OpenError, Settings, ShutdownSummary, ThreadDied, spawn};
use crate::core::api::{Action, ConnId, Event, MetaError, MonitorEvent, VolumeDescription, VolumeHandle};
use crate::frontend::Frontend;
use crate::volume::api::{ReadAheadBytes, StatusExtent, VolumeError, VolumeOp, VolumeReply};

/// The identity used by the driver and by the mock devices in tests.
pub static HOST: LazyLock<Identity> = LazyLock::new(|| {
    let claims = Claims::new("host", &[Role::Node, Role::Hypervisor]);
    Identity::new(&Authority::new(ClusterId([1; 16]), &ClusterKey([1; 32])).issue(&claims, &[]))
});

pub const SIZE: usize = 16 << 20;
pub const BOUND: Duration = Duration::from_secs(20);

#[derive(Default)]
pub struct Shared {
    /// Short descriptions of all events that the mock core has received.
    pub events: Vec<String>,
    pub frames: Vec<(ConnId, Envelope)>,
    pub actions: VecDeque<Action>,
    pub handles: BTreeMap<VolumeHandle, VolumeId>,
    pub content: BTreeMap<VolumeId, Vec<u8>>,
    /// While set, the mock core holds back replies.
    pub hold: bool,
    pub held: Vec<Action>,
    /// Number of held replies at which `has_room` becomes false; `None` for no limit.
    pub room: Option<usize>,
    /// While set, closing a volume does not complete.
    pub hold_closing: bool,
    pub closing: Vec<VolumeHandle>,
    /// Volumes that another client has taken over.
    pub fenced: Vec<VolumeHandle>,
    /// Number of operations submitted with `is_probe`, that is, as reads that do not take write access from another
    /// client.
    pub probes: usize,
    /// While set, the mock metadata servers are unreachable.
    pub meta_down: bool,
}

impl Shared {
    fn run(&mut self, volume: VolumeHandle, op: VolumeOp) -> Result<VolumeReply, VolumeError> {
        let id = self
            .handles
            .get(&volume)
            .copied()
            .ok_or(VolumeError::Invalid("a volume that is not open"))?;
        if self.fenced.contains(&volume) {
            return Err(VolumeError::Fenced);
        }
        let content = self.content.entry(id).or_insert_with(|| vec![0; SIZE]);
        let range = |offset: u64, length: u64| offset as usize..(offset + length) as usize;
        Ok(match op {
            VolumeOp::Read { offset, length } => {
                VolumeReply::Read(vec![Bytes::copy_from_slice(&content[range(offset, length.into())])])
            }
            VolumeOp::Write { offset, data } => {
                content[range(offset, data.len() as u64)].copy_from_slice(&data);
                VolumeReply::Done
            }
            VolumeOp::HashedWrite(write) => {
                content[range(write.offset(), write.data().len() as u64)].copy_from_slice(write.data());
                VolumeReply::Done
            }
            VolumeOp::Discard { offset, length } | VolumeOp::WriteZeroes { offset, length, .. } => {
                content[range(offset, length)].fill(0);
                VolumeReply::Done
            }
            VolumeOp::CompareAndWrite(_) => unreachable!("no test of the driver compares"),
            VolumeOp::BlockStatus { length, .. } | VolumeOp::Changes { length, .. } => {
                VolumeReply::BlockStatus(vec![StatusExtent { length, data: true }])
            }
            VolumeOp::Flush => VolumeReply::Done,
        })
    }
}

struct TestCore(Arc<Mutex<Shared>>);

impl Core for TestCore {
    fn handle(&mut self, _now: Time, event: Event) {
        let mut shared = self.0.lock().unwrap();
        shared.probes += usize::from(matches!(event, Event::Request { is_probe: true, .. }));
        let summary = match event {
            Event::OpenVolume { volume, description } => {
                shared.handles.insert(volume, description.id);
                format!("open {}", description.name)
            }
            Event::CloseVolume { volume } => {
                shared.handles.remove(&volume);
                shared.closing.push(volume);
                "close".to_string()
            }
            Event::Monitor(MonitorEvent::OverdueJobs(jobs)) => format!("overdue jobs of {} volumes", jobs.len()),
            Event::Computed(_) => unreachable!("the mock core has no jobs"),
            Event::Guest(..) | Event::Plugged(..) | Event::PathFault { .. } | Event::Monitor(_) => return,
            Event::HidesNoSpace(..) | Event::Withdraw { .. } => return,
            Event::Submit { .. } | Event::Probe { .. } => panic!("an operation has gone around the gate"),
            Event::Request {
                volume, op, request, ..
            } => {
                let summary = match &request {
                    VolumeOp::Write { offset, data } => format!("write {offset}+{}", data.len()),
                    VolumeOp::HashedWrite(write) => format!("hashed write {}+{}", write.offset(), write.data().len()),
                    VolumeOp::Read { offset, length } => format!("read {offset}+{length}"),
                    other => format!("{other:?}"),
                };
                let result = shared.run(volume, request);
                shared.held.push(Action::Reply { volume, op, result });
                summary
            }
            Event::Connected { conn } => format!("connected {}", conn.0),
            Event::Disconnected { conn, refused } => format!("disconnected {} refused={refused}", conn.0),
            Event::Frame { conn, envelope } => {
                let summary = format!("frame {} {}", conn.0, envelope.message.name());
                shared.frames.push((conn, envelope));
                summary
            }
            Event::Rotated(_) | Event::RootRetires(_) => "rotated".to_string(),
            Event::Incarnation(_) => "incarnation".to_string(),
            Event::Revoked(_) => "revoked".to_string(),
            Event::Unlocked { .. } => "unlocked".to_string(),
            Event::Revised { .. } => "revised".to_string(),
            Event::Grown { size, .. } => format!("grown {}", size.0),
            Event::Meta(response) => format!("meta {}", response.request.0),
            Event::RepairVolume { description, .. } => format!("repair {}", description.name),
            Event::Task(task) => format!("task for {}", task.volume),
            Event::Digest(_) => "digest".to_string(),
            Event::Advice(advice) => format!("advice on {}", advice.len()),
        };
        shared.events.push(summary);
    }

    fn handle_timeout(&mut self, _now: Time) {}

    fn poll_action(&mut self) -> Option<Action> {
        let mut shared = self.0.lock().unwrap();
        if !shared.hold {
            let held = std::mem::take(&mut shared.held);
            shared.actions.extend(held);
        }
        if !shared.hold_closing {
            let closing = std::mem::take(&mut shared.closing);
            shared
                .actions
                .extend(closing.into_iter().map(|volume| Action::Closed { volume }));
        }
        shared.actions.pop_front()
    }

    fn poll_timeout(&self) -> Option<Time> {
        None
    }

    fn has_room(&self, _volume: VolumeHandle) -> bool {
        let shared = self.0.lock().unwrap();
        shared.held.len() < shared.room.unwrap_or(usize::MAX)
    }

    fn size(&self, _volume: VolumeHandle) -> Option<u64> {
        None
    }

    fn needs_old_root(&self) -> bool {
        false
    }

    fn has_ended(&self, volume: VolumeHandle) -> bool {
        self.0.lock().unwrap().fenced.contains(&volume)
    }

    fn device_load(&self) -> DeviceLoad {
        DeviceLoad::default()
    }

    fn take_read_ahead_bytes(&mut self) -> ReadAheadBytes {
        ReadAheadBytes::default()
    }

    fn take_throttled(&mut self) -> u64 {
        0
    }

    fn take_written_back_blocks(&mut self) -> u64 {
        0
    }
}

pub(super) fn description(name: &str) -> Option<VolumeDescription> {
    let id = match name {
        "disk" => 1,
        "other" => 2,
        _ => return None,
    };
    Some(VolumeDescription {
        id: VolumeId(id),
        name: name.to_string(),
        serial: Serial::derive(b"disk"),
        size: ByteSize(SIZE as u64),
        layout: Layout::fixed(1),
        replicas: 3,
        quorums: Quorums {
            write_quorum: 2,
            allow_single_replica: false,
            change: None,
        },
        layer: Layer(0),
        checksum: ChecksumAlgorithm::Xxh3,
        kind: Default::default(),
        turn: Default::default(),
        guest: None,
        allows_unnamed_writers: name == "disk",
        encryption: Default::default(),
    })
}

/// A test driver with the volumes `disk` and `other`, and threads that mock the metadata servers.
pub struct Rig {
    pub identity: Identity,
    /// The mock core's state for each thread. `shared` is the last of them.
    pub cores: Vec<Arc<Mutex<Shared>>>,
    pub shared: Arc<Mutex<Shared>>,
    mailbox: Arc<Mailbox>,
    pub running: Option<DriverHandle>,
}

impl Rig {
    pub fn start(identity: Identity, settings: &Settings, frontends: Vec<Box<dyn Frontend>>) -> Rig {
        let cores: Vec<Arc<Mutex<Shared>>> = (0..settings.threads.max(1)).map(|_| Arc::default()).collect();
        let shared = cores[cores.len() - 1].clone();
        let test_cores = cores.iter().cloned().map(TestCore).collect();
        let (running, endpoints) = spawn(test_cores, identity.clone(), settings, frontends).unwrap();
        let mailbox = endpoints[cores.len() - 1].mailbox.clone();
        for of_thread in endpoints {
            for jobs in of_thread.jobs {
                let mailbox = of_thread.mailbox.clone();
                let meta = shared.clone();
                std::thread::spawn(move || mock_meta(jobs, &mailbox, &meta));
            }
        }
        Rig {
            identity,
            cores,
            shared,
            mailbox,
            running: Some(running),
        }
    }

    pub fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap()
    }

    /// Modifies the mock core's state, and wakes the driver.
    pub fn change(&self, change: impl FnOnce(&mut Shared)) {
        change(&mut self.shared());
        // A no-op command, sent only to wake the driver.
        let nothing = Command::Resolved {
            conn: ConnId(u64::MAX),
            addresses: Vec::new(),
        };
        self.mailbox.send(nothing);
    }

    pub fn act(&self, action: Action) {
        self.change(|shared| shared.actions.push_back(action));
    }

    pub fn wait_for_event(&self, what: &str) {
        wait(what, || self.shared().events.iter().any(|summary| summary == what));
    }

    pub fn count(&self, what: &str) -> usize {
        self.shared().events.iter().filter(|summary| *summary == what).count()
    }

    /// Shuts the driver down on another thread, so that the test can continue meanwhile.
    pub fn shut_down(&mut self) -> std::thread::JoinHandle<Result<ShutdownSummary, ThreadDied>> {
        let running = self.running.take().unwrap();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            runtime.block_on(running.shut_down())
        })
    }
}

fn mock_meta(mut jobs: mpsc::Receiver<Job>, mailbox: &Mailbox, shared: &Mutex<Shared>) {
    while let Some(job) = jobs.blocking_recv() {
        let down = shared.lock().unwrap().meta_down;
        let unreachable = || MetaError::Unreachable("they sleep".to_string());
        let command = match job {
            Job::Describe { ticket, name, .. } => {
                let known = description(&name).ok_or(OpenError::NotFound(name));
                let response = if down { Err(unreachable().into()) } else { known };
                Command::Described {
                    ticket,
                    result: response,
                }
            }
            Job::Admission { requester, .. } => Command::Admission(requester, Ok(Verdict::NotGranted)),
            Job::Catalogue { ticket } => Command::Catalogue {
                ticket,
                result: if down {
                    Err(unreachable())
                } else {
                    Ok(vec![
                        ("disk".to_string(), VolumeId(1)),
                        ("other".to_string(), VolumeId(2)),
                    ])
                },
            },
            Job::Resolve { conn, .. } => Command::Resolved {
                conn,
                addresses: Vec::new(),
            },
            _ => {
                continue;
            }
        };
        mailbox.send(command);
    }
}

#[expect(clippy::disallowed_methods, reason = "a test waits in real time, with a bound")]
pub fn wait(what: &str, mut done: impl FnMut() -> bool) {
    let end = Instant::now() + BOUND;
    while !done() {
        assert!(Instant::now() < end, "never happened: {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}
