//! Extends the test rig by exports that serve initiators on volume `v`. Export `N` has the name and the principal
//! `eN`, and the client id `N`.

use std::net::Ipv4Addr;

use cairn_api::internal::{ConnectedInitiators, ReportInitiatorsRequest, TargetUpdate};
use cairn_proto::guests::{Claim, ClaimKind, ClaimTerms, Guest, Verdict};
use cairn_proto::ids::{ClaimNumber, ClientId, GuestName};
use cairn_proto::level::{FEATURE_LEVEL, Level};
use cairn_trust::Role;

use crate::leader::testing::{Rig, VERSION};
use crate::state::access::Caller;
use crate::state::access::tests::caller;
use crate::state::cluster::exports::Export;
use crate::state::command::*;
use crate::state::history::tests::V;
use crate::state::recovery::tests::{finish, holding, told};
use crate::state::tests::{GIB, attach, by_name, create, device};
use crate::state::{Outcome, State};

pub(crate) fn exporter(export: u8) -> Caller {
    caller(&format!("e{export}"), 100 + export)
}

/// Returns a forced attachment of volume `v`, as clients send it.
pub(crate) fn forced_attach(client: u8) -> Attach {
    let mut command = attach("v", client, true);
    command.process.level = FEATURE_LEVEL;
    command
}

impl Rig {
    /// Returns a cluster with volume `v`, and the exports 1 and 2.
    pub(crate) fn with_portals(shared: bool) -> Rig {
        let mut rig = Rig::new(3);
        rig.apply(CreateVolume {
            settings: VolumeSettings {
                shared,
                ..Default::default()
            },
            ..create("v", GIB)
        });
        rig.add_portal(1, "e1");
        rig.add_portal(2, "e2");
        rig
    }

    pub(crate) fn add_portal(&mut self, number: u8, host: &str) {
        let by = self.add_principal(&exporter(number).name, 100 + number, Role::Hypervisor);
        let export = Export {
            principal: by.name.clone(),
            host: host.into(),
            listen: "/run/cairn".into(),
            from: String::new(),
            version: VERSION.into(),
            level: FEATURE_LEVEL,
            ids: vec![[number; 16]],
        };
        self.apply_as(&by, RegisterExport { export, evict: None });
        self.report_initiators(number, &[]);
    }

    pub(crate) fn report_initiators(&mut self, export: u8, names: &[GuestName]) -> TargetUpdate {
        let request = ReportInitiatorsRequest {
            ids: vec![vec![export; 16]],
            address: "0.0.0.0:4420".into(),
            volumes: vec![ConnectedInitiators {
                volume_id: V.0,
                guest_ids: names.iter().map(ToString::to_string).collect(),
            }],
        };
        let by = exporter(export);
        let peer = Ipv4Addr::new(10, 0, 0, export).to_ipv6_mapped().into();
        let due = self.call_as(&by, |leader, cx, access| {
            leader.view(cx).portal_registration(access, &request, peer)
        });
        if let Some(command) = due.unwrap() {
            self.apply_as(&by, command);
        }
        let response = self.call_as(&by, |leader, cx, access| {
            leader.handle_initiator_report(cx, access, &request)
        });
        response.unwrap().volumes.remove(0)
    }

    /// Lets `seconds` pass, in which the exports 1 and 2 report these initiators.
    pub(crate) fn pass_connected(&mut self, seconds: u64, first: &[GuestName], second: &[GuestName]) {
        self.pass_with(seconds, |rig| {
            rig.report_initiators(1, first);
            rig.report_initiators(2, second);
        });
    }

    pub(crate) fn allow(&mut self, nqn: &str) -> GuestName {
        self.apply(AllowInitiator::new(by_name("v"), nqn));
        self.state().targets()[&V]
            .allowed()
            .find(|it| it.nqn == nqn)
            .unwrap()
            .name
    }

    pub(crate) fn deny(&mut self, nqn: &str) {
        self.apply(DenyInitiator::new(by_name("v"), Some(nqn.into())));
    }

    /// Builds a claim of the current turn, whose number is above that of any granted claim.
    pub(crate) fn new_claim(&self, export: u8, name: GuestName, kind: ClaimKind) -> ArbitrateClaim {
        let turn = self.state().volumes[&V].guests.turn;
        let claim = Claim {
            run: ClientId([export; 16]),
            number: ClaimNumber(turn.0),
            guest: Guest {
                name,
                ..Guest::default()
            },
            kind,
            turn,
            holds: false,
            known_since: ClaimNumber(0),
            rings: None,
            may_wait: false,
        };
        ArbitrateClaim::new(by_name("v"), claim, ClaimTerms::default())
    }

    pub(crate) fn send_claim(&mut self, command: ArbitrateClaim) -> Verdict {
        match self.apply_as(&exporter(command.claim.run.0[0]), command) {
            Outcome::ClaimDecided(ruling) => ruling.verdict,
            other => panic!("not a ruling: {other:?}"),
        }
    }

    pub(crate) fn claim_as(&mut self, export: u8, name: GuestName, kind: ClaimKind) -> Verdict {
        self.send_claim(self.new_claim(export, name, kind))
    }

    /// Makes `export` claim and attach the volume for the initiator `name`.
    #[track_caller]
    pub(crate) fn serve_path(&mut self, export: u8, name: GuestName) {
        assert_eq!(self.claim_as(export, name, ClaimKind::Path), Verdict::Granted);
        let turn = Some(self.state().volumes[&V].guests.turn);
        self.apply_as(
            &exporter(export),
            Attach {
                turn,
                ..forced_attach(export)
            },
        );
    }

    /// Runs a whole recovery from `backup`, while export 1 holds the volume and serves `connected`.
    pub(crate) fn recover_while_serving(&mut self, backup: State, connected: &[GuestName]) {
        let replica = told(&self.fixture, V);
        self.recover(backup);
        for number in 1..=3 {
            let by = self.node(number).caller.clone();
            let found = NoteFound {
                level: Level::FIRST,
                device: device(number),
                incarnation: self.state().incarnation(),
                volumes: vec![replica.clone()],
                last: true,
            };
            self.start_node(number);
            self.apply_as(&by, found);
        }
        self.apply_as(
            &exporter(1),
            NoteHolding {
                level: FEATURE_LEVEL,
                ..holding(1, &replica)
            },
        );
        self.apply(finish(&[], &[]));
        self.pass_connected(1, connected, &[]);
    }
}
