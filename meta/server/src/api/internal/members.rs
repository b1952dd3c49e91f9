//! The gRPC service `Members`, which metadata servers call on each other: Raft messages, snapshot transfer, relayed
//! heartbeats and joining.

use std::sync::PoisonError;
use std::time::Duration;

use cairn_api::internal::*;
use cairn_api::{Code, MetaClient};
use cairn_meta::convert::single_line;
use cairn_meta::leader::MemberInfo;
use cairn_meta::limits::{MEMBER_RESPONSE_MS, PIECE_BYTES_MAX, RAFT_MESSAGE_BYTES_MAX, TEXT_BYTES_MAX};
use cairn_meta::state::cluster::upgrade::Program;
use cairn_meta::state::{Refusal, command};
use cairn_proto::ids::ClusterIncarnation;
use cairn_proto::level::Level;
use cairn_trust::Identity;
use tonic::Status;

use crate::api::call::{Call, ServiceContext};
use crate::api::router::RequestStream;
use crate::driver::{Event, Failure};
use crate::log::removal;
use crate::log::snapshot_file;
use crate::process::lock;
use crate::streams;

service! {
    "cairn.internal.v1.Members" {
        Deliver: client_streaming(deliver),
        FetchSnapshot: server_streaming(fetch_snapshot),
        Relay: unary(super::relay::process_batch),
        AddMember: unary(add_member),
    }
}

fn refuse(code: Code, message: impl Into<String>) -> Status {
    Failure::from(Refusal::new(code, message)).into()
}

impl ServiceContext {
    fn check_piece(&self, piece: &RaftPiece, message: usize) -> Result<(), Status> {
        self.handle
            .succession
            .check_member(ClusterIncarnation(piece.incarnation))?;
        if piece.to != self.id {
            return Err(refuse(
                Code::InvalidArgument,
                format!(
                    "this is metadata server {}, but the message is addressed to server {}: check the configured \
                     addresses",
                    self.id, piece.to
                ),
            ));
        }
        if piece.data.len() > PIECE_BYTES_MAX || message + piece.data.len() > RAFT_MESSAGE_BYTES_MAX {
            return Err(refuse(Code::InvalidArgument, "a Raft message is too large"));
        }
        // Reject only a peer that is too old. If the peer seems too new, this server's state may simply be behind.
        let fits = Level(piece.feature_level).check(self.succession().level(), "the cluster");
        if let Some(error) = fits.err().filter(|it| it.program < it.found) {
            return Err(refuse(Code::FeatureLevel, error.to_string()));
        }
        let rejections = self.handle.rejections.lock().unwrap_or_else(PoisonError::into_inner);
        match rejections.get(&(piece.from, piece.from_directory)) {
            Some(refusal) => Err(Failure::from(refusal.clone()).into()),
            None => Ok(()),
        }
    }

    async fn check_cluster(&self, cluster_id: Vec<u8>) -> Result<(), Status> {
        if cluster_id.is_empty() {
            return Ok(());
        }
        let check = self.handle.read_local(move |_, cx| match cx.state.cluster() {
            Some(own) if own.0[..] != cluster_id[..] => Err(Refusal::new(
                Code::ForeignCluster,
                "this metadata server belongs to a different cluster: check the configured addresses",
            )),
            _ => Ok(()),
        });
        check.await
    }
}

/// Rejects a new Raft member that does not respond at `address`, because it would count towards the quorum and never
/// vote: 1. One of three members is down. 2. The other two add a fourth. 3. From then on every commit needs three
/// members, including the commit that would remove the fourth.
async fn check_reachable(identity: &Identity, id: u64, address: &str) -> Result<(), Status> {
    let client = MetaClient::new(vec![], identity.clone()).with_deadline(Duration::from_millis(MEMBER_RESPONSE_MS));
    let found = match client.status_of(address).await {
        Ok(status) if status.answered_by == id => return Ok(()),
        Ok(status) => format!("that address belongs to metadata server {}", status.answered_by),
        Err(error) => error.message,
    };
    Err(refuse(
        Code::MemberUnreachable,
        format!(
            "the leader can't reach metadata server {id} at its advertised address {address} ({found}): set \
             `--advertise` to an address that the other servers can reach, and check that no firewall blocks it"
        ),
    ))
}

async fn fetch_snapshot(
    call: Call,
    request: FetchSnapshotRequest,
) -> Result<streams::PieceStream<SnapshotPiece>, Status> {
    call.read_local(|_, _| Ok(())).await?;
    call.calls
        .handle
        .succession
        .check_member(ClusterIncarnation(request.incarnation))?;
    let path = call.calls.dir.join(snapshot_file::CURRENT);
    let pieces = streams::send(
        move |out| std::io::copy(&mut removal::open_pinned(&path)?, out).map(drop),
        |data| SnapshotPiece { data },
    );
    Ok(pieces)
}

async fn deliver(call: Call, mut stream: RequestStream<RaftPiece>) -> Result<DeliverResponse, Status> {
    call.read_local(|_, _| Ok(())).await?;
    let mut message = Vec::new();
    let mut checked = false;
    loop {
        let piece = tokio::select! {
            piece = stream.next() => piece?,
            () = call.calls.handle.stopping() => None,
        };
        let Some(piece) = piece else { break };
        call.check_peer()?;
        call.calls.check_piece(&piece, message.len())?;
        if !checked && !piece.cluster_id.is_empty() {
            call.calls.check_cluster(piece.cluster_id).await?;
            checked = true;
        }
        message.extend_from_slice(&piece.data);
        if piece.last {
            let bytes = std::mem::take(&mut message);
            let from = piece.from;
            let address = piece.from_address;
            let directory = piece.from_directory;
            match call.calls.handle.try_send(Event::Message {
                from,
                bytes,
                space: piece.disk_space,
                sender: MemberInfo {
                    address,
                    directory,
                    unix_ms: piece.unix_ms,
                    program: Program {
                        host: single_line(&piece.host, TEXT_BYTES_MAX),
                        version: single_line(&piece.version, TEXT_BYTES_MAX),
                        level: Level(piece.feature_level),
                        run: piece.run,
                    },
                    root_step: cairn_trust::RootStep(piece.root_step),
                    instance_id: piece.instance_id,
                    credential: call.caller.credential().to_string(),
                },
            }) {
                // The driver is overloaded. Drop the message; Raft retransmits.
                Err(refusal) if refusal.code == Code::Busy => {}
                // The driver has exited. Dropping messages without an error would make this member look reachable.
                other => other.map_err(Failure::from)?,
            }
            // A twin is rejected only after its message was passed on, so that the leader keeps reporting it.
            if let Some(refusal) = lock(&call.calls.handle.rejections).remove(&(from, piece.run)) {
                return Err(Failure::from(refusal).into());
            }
        }
    }
    Ok(DeliverResponse {})
}

async fn add_member(call: Call, request: AddMemberRequest) -> Result<AddMemberResponse, Status> {
    let AddMemberRequest { id, address, directory } = request;
    let command = command::AddMember {
        id,
        address,
        directory,
        level: call.level(),
    };
    let requested = command.clone();
    let is_new = call.read_local(move |cluster, _| {
        cluster.check_leader()?;
        cluster.state.check_add_member(&requested)?;
        Ok(!cluster.state.members().contains_key(&id))
    });
    if is_new.await? {
        check_reachable(call.calls.identity(), id, &command.address).await?;
    }
    call.propose(move |_, _| Ok(command.into()), |_, _| AddMemberResponse {})
        .await
}
