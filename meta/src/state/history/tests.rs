//! Snapshots, rollbacks and clones in the state machine.

use cairn_proto::ids::{Epoch, Seq};

use super::*;
use crate::limits::ORIGINS_MAX;
use crate::state::command::{CreateVolume, DeleteVolume, Detach, GrowVolume, VolumeSettings};
use crate::state::guests::Guests;
use crate::state::tests::{Fixture, GIB, attach, by_name, create, device};
use crate::state::volumes::trash::tests::trash;

pub(crate) const V: VolumeId = VolumeId(1);
pub(crate) const W: VolumeId = VolumeId(2);

pub(crate) fn delete(layer: Layer) -> DeleteSnapshots {
    DeleteSnapshots {
        snapshots: vec![(V, layer)],
        ..Default::default()
    }
}

pub(crate) fn clone(volume: VolumeId, layer: Layer, name: &str) -> CloneVolume {
    CloneVolume {
        source: (volume, layer),
        volume: create(name, GIB),
    }
}

impl Fixture {
    pub(crate) fn with_volume() -> Fixture {
        let mut fixture = Fixture::new(3);
        fixture.apply(create("v", GIB)).unwrap();
        fixture
    }

    pub(crate) fn history(&self) -> &History {
        &self.0.volumes[&V].history
    }

    pub(crate) fn snapshot_names(&self) -> Vec<&str> {
        self.history()
            .snapshots
            .values()
            .map(|snapshot| snapshot.name.as_str())
            .collect()
    }

    fn new_request(&self) -> RequestId {
        RequestId(u128::from(self.0.last_event()).to_le_bytes())
    }

    /// An attempt that only has to be committed.
    pub(crate) fn ready(&mut self, volume: VolumeId, name: &str) -> CreateSnapshots {
        let Volume {
            generation, size_bytes, ..
        } = self.0.volumes[&volume];
        let closed = self.0.volumes[&volume].holder.is_some().then(|| {
            self.apply(NumberLayers {
                volumes: vec![(volume, generation)],
            })
            .unwrap();
            let number = self.0.volumes[&volume].history.last_number;
            ClosedHead {
                number,
                cut: Version::new(generation, Seq::new(number.0.into()).unwrap()),
                size_bytes,
            }
        });
        CreateSnapshots {
            snapshots: vec![NewSnapshot {
                volume,
                name: name.into(),
                generation,
                head: self.0.volumes[&volume].layer,
                closed,
            }],
            details: SnapshotOptions {
                id: self.new_request(),
                ..Default::default()
            },
        }
    }

    pub(crate) fn take(&mut self, volume: VolumeId, name: &str) -> Layer {
        let layer = self.0.volumes[&volume].layer;
        let command = self.ready(volume, name);
        self.apply(command).unwrap();
        layer
    }

    pub(crate) fn release(&mut self, id: VolumeId, replicas_equal: bool) {
        let Volume {
            generation,
            revision,
            ref history,
            ..
        } = self.0.volumes[&id];
        let table_revision = replicas_equal.then(|| history.table.revision());
        self.apply(Detach {
            volume: VolumeRef::Id(id),
            generation,
            replicas_equal,
            revision,
            table_revision,
            next_write: None,
        })
        .unwrap();
    }

    pub(crate) fn rollback(&self, snapshot: Layer, force: bool) -> RollBack {
        let Volume {
            generation,
            layer: head,
            ..
        } = self.0.volumes[&V];
        RollBack {
            id: self.new_request(),
            targets: vec![RollbackTarget {
                volume: V,
                snapshot,
                generation,
                head,
            }],
            force,
            keep_undone: true,
        }
    }

    fn hold(&mut self, name: &str) -> Generation {
        self.apply(attach(name, 1, true)).unwrap();
        self.0.find(&by_name(name)).unwrap().1.generation
    }
}

#[test]
fn snapshot_is_refused_with_a_stale_generation_or_number_or_unequal_replicas() {
    let mut fixture = Fixture::with_volume();
    let mut at_rest = fixture.ready(V, "s");
    fixture.hold("v");
    let taken_over = fixture.ready(V, "s");
    let generation = fixture.hold("v");
    assert_eq!(fixture.refused(taken_over), Code::StaleGeneration);

    let end = |number| EndAttempt {
        volume: by_name("v"),
        generation,
        number: Layer(number),
    };
    let given_up = fixture.ready(V, "s");
    fixture.apply(end(2)).unwrap();
    assert_eq!(fixture.refused(given_up), Code::StaleNumber);

    let good = fixture.ready(V, "a");
    let mut future = good.clone();
    future.snapshots[0].closed.as_mut().unwrap().cut = Version::end_of(generation.next().unwrap());
    assert_eq!(fixture.refused(future), Code::InvalidArgument);
    for late in [2, 4] {
        fixture.apply(end(late)).unwrap();
        fixture.apply(good.clone()).unwrap();
    }
    assert_eq!(
        (fixture.snapshot_names(), fixture.history().last_number),
        (vec!["a"], Layer(4))
    );

    fixture.release(V, false);
    let unequal = fixture.ready(V, "s");
    assert_eq!(fixture.refused(unequal), Code::Busy);
    fixture.hold("v");
    fixture.release(V, true);
    // With the current head, only the generation tells.
    at_rest.snapshots[0].head = fixture.0.volumes[&V].layer;
    assert_eq!(
        fixture.refused(at_rest),
        Code::Busy,
        "a guest has written since the attempt began"
    );
}

#[test]
fn snapshot_list_is_applied_atomically_and_within_limits() {
    let mut fixture = Fixture::with_volume();
    fixture.apply(create("w", GIB)).unwrap();
    let mut both = fixture.ready(V, "s");
    both.snapshots.extend(fixture.ready(W, "s").snapshots);
    fixture.hold("w");
    assert_eq!(fixture.refused(both), Code::Busy);
    for number in 0..crate::limits::ORDINARY_SNAPSHOTS_MAX {
        fixture.take(V, &number.to_string());
    }
    let one_more = fixture.ready(V, "s");
    assert_eq!(fixture.refused(one_more), Code::TooMany);
    let full = fixture.0.devices.get_mut(&device(1)).unwrap();
    full.used_bytes = full.capacity_bytes / 100 * 96;
    for (id, name, code) in [
        (V, "0", Code::NameTaken),
        (V, "a@b", Code::InvalidName),
        (W, "s", Code::NoSpace),
    ] {
        let command = fixture.ready(id, name);
        assert_eq!(fixture.refused(command), code);
    }
    assert!(fixture.0.descriptor(V, &cairn_trust::generate_key()).is_some());
    assert_eq!(State::decode(&fixture.0.encode()), Ok(fixture.0));
}

#[test]
fn rollback_is_reversible_and_idempotent_and_a_stale_one_is_refused() {
    let mut fixture = Fixture::with_volume();
    let small = fixture.take(V, "small");
    fixture
        .apply(GrowVolume {
            force: true,
            volume: by_name("v"),
            size_bytes: 2 * GIB,
            unresponsive: Vec::new(),
        })
        .unwrap();
    let before_guest = fixture.rollback(small, true);
    fixture.hold("v");
    assert_eq!(fixture.refused(fixture.rollback(small, false)), Code::VolumeAttached);
    assert_eq!(fixture.refused(fixture.rollback(small, true)), Code::Busy);
    fixture.release(V, true);
    assert_eq!(fixture.refused(before_guest), Code::StaleGeneration);

    let guest = cairn_proto::ids::GuestName([1; 16]);
    fixture.0.volumes.get_mut(&V).unwrap().guests = Guests::of_names(false, Some(guest), &[]);
    assert_eq!(fixture.refused(fixture.rollback(small, false)), Code::VolumeAttached);
    let first = fixture.rollback(small, true);
    fixture.apply(first.clone()).unwrap();
    fixture.apply(first.clone()).unwrap();
    fixture.apply(fixture.rollback(small, false)).unwrap();
    assert_eq!(fixture.snapshot_names(), ["small", "undone-19700101T000000Z"]);
    let volume = &fixture.0.volumes[&V];
    assert_eq!(
        (volume.size_bytes, volume.extent_bytes(), volume.guests.lost_names()),
        (GIB, 2 * GIB, vec![guest])
    );

    fixture.apply(fixture.rollback(Layer(1), false)).unwrap();
    assert_eq!(fixture.0.volumes[&V].size_bytes, 2 * GIB);
    assert_eq!(fixture.refused(first), Code::StaleGeneration);
}

#[test]
fn bookmark_moves_to_the_child_view_of_its_snapshot_or_becomes_unusable() {
    let mut fixture = Fixture::with_volume();
    let [a, b] = ["a", "b"].map(|name| fixture.take(V, name));
    let mark = |layer| DeleteSnapshots {
        keep_bookmark: true,
        ..delete(layer)
    };
    fixture.apply(mark(b)).unwrap();
    assert_eq!(fixture.refused(fixture.rollback(b, false)), Code::SnapshotNotFound);
    fixture
        .apply(RollBack {
            keep_undone: false,
            ..fixture.rollback(a, false)
        })
        .unwrap();
    let generation = fixture.hold("v");
    let old = fixture.history().table.revision();
    let close = |table_revision| CloseSpans {
        volume: by_name("v"),
        generation,
        table_revision,
    };
    fixture.apply(mark(a)).unwrap();
    assert_eq!(fixture.refused(close(old)), Code::StaleTable);
    fixture.apply(close(fixture.history().table.revision())).unwrap();
    let History { table, snapshots, .. } = fixture.history();
    assert_eq!(table.view_of_layer(b), Some(table.head()));
    assert_eq!((snapshots[&a].view, snapshots[&b].view), (Some(table.head()), None));
}

#[test]
fn an_origin_stays_until_its_last_clone_is_flattened_or_purged() {
    let mut fixture = Fixture::with_volume();
    let golden = fixture.take(V, "golden");
    for name in ["w", "x", "x"] {
        fixture.apply(clone(V, golden, name)).unwrap();
    }
    fixture.apply(trash("x", false)).unwrap();
    assert_eq!(
        fixture.history().table.view(golden).unwrap().visibility,
        Visibility::WithClones
    );
    assert!(
        fixture
            .apply(delete(golden))
            .unwrap_err()
            .message
            .contains("(`w`, `x` in the trash)")
    );
    let generation = fixture.hold("w");
    assert_eq!(fixture.refused(clone(V, golden, "w")), Code::NameTaken);
    fixture
        .apply(DeleteSnapshots {
            when_unused: true,
            ..delete(golden)
        })
        .unwrap();
    assert_eq!(fixture.refused(clone(V, golden, "y")), Code::SnapshotNotFound);

    let end = |epoch| EndOrigin {
        volume: by_name("w"),
        generation,
        epochs: vec![Epoch(epoch)],
    };
    assert_eq!(fixture.refused(end(2)), Code::StaleEpoch);
    fixture.apply(end(1)).unwrap();
    assert_eq!(fixture.refused(trash("v", true)), Code::HasClones);
    fixture
        .apply(DeleteVolume {
            volume: VolumeRef::Id(VolumeId(3)),
            force: false,
        })
        .unwrap();
    assert!(fixture.snapshot_names().is_empty());
}

#[test]
fn clones_of_clones_stay_encrypted_and_their_chain_is_bounded() {
    let mut fixture = Fixture::new(3);
    fixture
        .apply(CreateVolume {
            settings: VolumeSettings {
                kek: Some("k".into()),
                ..Default::default()
            },
            ..create("v", GIB)
        })
        .unwrap();
    let last = VolumeId(ORIGINS_MAX as u64 + 1);
    for id in (1..=last.0).map(VolumeId) {
        let command = clone(id, fixture.take(id, "s"), &format!("of-{id}"));
        assert_eq!(
            fixture.refused(CloneVolume {
                volume: create("small", 512),
                ..command
            }),
            Code::InvalidSize
        );
        assert_eq!(
            fixture.apply(command).err().map(|refusal| refusal.code),
            (id == last).then_some(Code::TooDeep)
        );
    }
    assert_eq!(fixture.0.clones_of([V]).len(), ORIGINS_MAX);
    assert_eq!(fixture.0.origins_of(last).last().unwrap().volume, V);
    assert_eq!(fixture.0.volumes[&last].key.as_ref().unwrap().kek, "k");
}

#[test]
fn snapshot_attempt_overtaken_by_a_rollback_is_refused_and_can_be_retried() {
    let mut fixture = Fixture::with_volume();
    let first = fixture.take(V, "first");
    let attempt = fixture.ready(V, "second");
    fixture.apply(fixture.rollback(first, false)).unwrap();
    assert_eq!(fixture.apply(attempt).unwrap_err().code, Code::StaleNumber);
    fixture.take(V, "second");
}

#[test]
fn clones_of_a_volume_share_one_hidden_snapshot_until_a_guest_may_have_written() {
    let mut fixture = Fixture::with_volume();
    let head = |name: &str, taken| CloneHead {
        source: V,
        taken,
        volume: create(name, GIB),
    };
    let clone_anew = |fixture: &mut Fixture, name: &str| {
        let taken = fixture.take(V, "for-a-clone");
        fixture.apply(head(name, Some(taken))).unwrap();
    };
    assert_eq!(fixture.refused(head("a", None)), Code::SnapshotNotFound);
    clone_anew(&mut fixture, "a");
    fixture.apply(head("b", None)).unwrap();
    clone_anew(&mut fixture, "c");
    fixture.apply(attach("v", 1, false)).unwrap();
    assert_eq!(fixture.refused(head("d", None)), Code::SnapshotNotFound);
    fixture.release(V, true);
    assert_eq!(fixture.refused(head("d", None)), Code::SnapshotNotFound);
    clone_anew(&mut fixture, "d");
    let left = fixture
        .history()
        .snapshots
        .values()
        .map(|it| (it.kind, it.clones.len()));
    assert_eq!(
        Vec::from_iter(left),
        [(SnapshotKind::Hidden, 3), (SnapshotKind::Hidden, 1)]
    );
}
