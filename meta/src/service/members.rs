//! The service of metadata servers among themselves.

use std::sync::PoisonError;
use std::time::Duration;

use cairn_api::v1::members_server::Members;
use cairn_api::v1::*;
use cairn_api::{Code, MetaClient};
use cairn_proto::ids::ClusterIncarnation;
use cairn_trust::Identity;
use tonic::{Request, Response, Status, Streaming};

use super::call::Calls;
use super::convert;
use super::driver::{Event, Failure, Handle, World};
use crate::limits::{MEMBER_ANSWER_MS, PIECE_BYTES_MAX, RAFT_MESSAGE_BYTES_MAX, READY_ENTRIES};
use crate::state::access::Rpc;
use crate::state::{Refusal, command};

pub(super) struct MembersService {
    pub(super) handle: Handle,
    pub(super) calls: Calls,
    pub(super) id: u64,
}

fn refuse(code: Code, message: impl Into<String>) -> Status {
    Failure::from(Refusal::new(code, message)).into()
}

impl MembersService {
    fn check(&self, piece: &RaftPiece, message: usize) -> Result<(), Status> {
        self.handle
            .succession
            .check_member(ClusterIncarnation(piece.incarnation))?;
        if piece.to != self.id {
            return Err(refuse(
                Code::InvalidArgument,
                format!(
                    "this is metadata server {}, not {}: are two addresses mixed up?",
                    self.id, piece.to
                ),
            ));
        }
        if piece.data.len() > PIECE_BYTES_MAX || message + piece.data.len() > RAFT_MESSAGE_BYTES_MAX {
            return Err(refuse(Code::InvalidArgument, "a Raft message is too large"));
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
        let check = self.handle.look(move |world| match world.state.cluster() {
            Some(own) if own.0[..] != cluster_id[..] => Err(Refusal::new(
                Code::ForeignCluster,
                "this metadata server belongs to another cluster: are two addresses mixed up?",
            )),
            _ => Ok(()),
        });
        check.await
    }
}

/// Refuses to remove a member if the others could not decide anything without it. A majority of the others must answer
/// and have nearly all of the log. Dead members are removed first.
fn check_left(world: &World<'_>, id: u64) -> Result<(), Refusal> {
    let members = world.state.members();
    if !members.contains_key(&id) || members.len() == 1 {
        // The state knows what to say.
        return Ok(());
    }
    let is_ready = |other: u64| {
        let peer = world.status.peers.iter().find(|peer| peer.id == other);
        let has_log = peer.is_some_and(|peer| peer.matched + READY_ENTRIES >= world.status.applied);
        other == world.status.id || (has_log && world.soft.is_member_alive(other, world.now))
    };
    let left = members.keys().copied().filter(|other| *other != id);
    let (ready, missing): (Vec<u64>, Vec<u64>) = left.partition(|other| is_ready(*other));
    let needed = (members.len() - 1) / 2 + 1;
    if ready.len() >= needed {
        return Ok(());
    }
    if !world.soft.knows_members(world.now) {
        // Whoever follows this advice would remove a server that is well: it has not answered the new leader yet.
        return Err(Refusal::new(
            Code::NotReady,
            "a new leader is just finding out which metadata servers are there: try again",
        ));
    }
    let missing: Vec<String> = missing.iter().map(ToString::to_string).collect();
    Err(Refusal::new(
        Code::MemberNeeded,
        format!(
            "without metadata server {id} only {} of the {} that are left would answer, and {needed} are needed: start again or remove \
             those that are missing first ({})",
            ready.len(),
            members.len() - 1,
            missing.join(", ")
        ),
    ))
}

/// Refuses to add a member that does not answer at its address. It would count for the majority, and never vote: 1. One
/// of three members is down. 2. The other two add a fourth. 3. From then on every decision needs three members, its
/// removal too.
async fn check_answers(identity: &Identity, id: u64, address: &str) -> Result<(), Status> {
    let client = MetaClient::new(vec![], identity.clone()).with_deadline(Duration::from_millis(MEMBER_ANSWER_MS));
    let found = match client.status_of(address).await {
        Ok(status) if status.member_id == id => return Ok(()),
        Ok(status) => format!("metadata server {} answers there", status.member_id),
        Err(error) => error.message,
    };
    Err(refuse(
        Code::MemberUnreachable,
        format!(
            "the leader does not reach metadata server {id} at {address}, where it says that it is ({found}): give it the address at \
             which the others reach it (`--advertise`), and see that no firewall is between them"
        ),
    ))
}

#[tonic::async_trait]
impl Members for MembersService {
    async fn deliver(&self, request: Request<Streaming<RaftPiece>>) -> Result<Response<DeliverResponse>, Status> {
        let (call, mut stream) = self.calls.begin(Rpc::Deliver, request)?;
        call.look(|_, _| Ok(())).await?;
        let mut message = Vec::new();
        let mut checked = false;
        loop {
            let piece = tokio::select! {
                piece = stream.message() => piece?,
                () = self.handle.stopping() => None,
            };
            let Some(piece) = piece else { break };
            self.check(&piece, message.len())?;
            if !checked && !piece.cluster_id.is_empty() {
                self.check_cluster(piece.cluster_id).await?;
                checked = true;
            }
            message.extend_from_slice(&piece.data);
            if piece.last {
                let bytes = std::mem::take(&mut message);
                let (from, address, directory) = (piece.from, piece.from_address, piece.from_directory);
                match self.handle.offer(Event::Message {
                    from,
                    address,
                    directory,
                    unix_ms: piece.unix_ms,
                    bytes,
                }) {
                    // Too much to do: the message is lost, and Raft sends again.
                    Err(refusal) if refusal.code == Code::Busy => {}
                    // The driver is gone. Swallowing messages would make its member look reachable.
                    other => other.map_err(Failure::from)?,
                }
            }
        }
        Ok(Response::new(DeliverResponse {}))
    }

    async fn add_member(&self, request: Request<AddMemberRequest>) -> Result<Response<AddMemberResponse>, Status> {
        let (call, request) = self.calls.begin(Rpc::AddMember, request)?;
        let AddMemberRequest { id, address, directory } = request;
        let command = command::AddMember { id, address, directory };
        let asked = command.clone();
        let is_new = call.look(move |world, _| {
            world.check_leads()?;
            world.state.check_add_member(&asked)?;
            Ok(!world.state.members().contains_key(&id))
        });
        if is_new.await? {
            check_answers(self.calls.identity(), id, &command.address).await?;
        }
        let answer = call.propose(
            move |_, _| Ok(command.into()),
            |_, world| AddMemberResponse {
                cluster_id: world
                    .state
                    .cluster()
                    .map(|cluster| cluster.0.to_vec())
                    .unwrap_or_default(),
                members: convert::members(world),
            },
        );
        answer.await.map(Response::new)
    }

    async fn remove_member(
        &self,
        request: Request<RemoveMemberRequest>,
    ) -> Result<Response<RemoveMemberResponse>, Status> {
        let (call, request) = self.calls.begin(Rpc::RemoveMember, request)?;
        let id = request.id;
        let answer = call.propose(
            move |world, _| {
                check_left(world, id)?;
                Ok(command::RemoveMember { id }.into())
            },
            |_, world| RemoveMemberResponse {
                members: convert::members(world),
            },
        );
        answer.await.map(Response::new)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use cairn_proto::time::Time;

    use super::*;
    use crate::limits::MEMBER_SILENCE_MS;
    use crate::raft::{MetaStatus, PeerProgress};
    use crate::service::soft::{SeenMember, Soft};
    use crate::state::model::{Member, State};

    /// Server 1 led, and has handed over to be removed. Server 2 has not heard of server 3 yet.
    #[test]
    fn a_new_leader_advises_nobody_to_remove_a_server_of_which_it_has_not_heard() {
        let member = |id| {
            (
                id,
                Member {
                    address: format!("m{id}:1"),
                    directory: id,
                },
            )
        };
        let state = State::new(BTreeMap::from([member(1), member(2), member(3)]));
        let peer = |id, matched| PeerProgress {
            id,
            matched,
            active: true,
        };
        let mut soft = Soft::default();
        let begun = Time::ZERO + Duration::from_secs(100);
        soft.reset(begun);
        let ask = |soft: &mut Soft, matched, after_ms| {
            let world = World {
                state: &state,
                soft,
                status: MetaStatus {
                    id: 2,
                    leader: 2,
                    term: 2,
                    commit: 5000,
                    applied: 5000,
                    log: (0, 0),
                    peers: vec![peer(1, 5000), peer(2, 5000), peer(3, matched)],
                },
                leads: true,
                now: begun + Duration::from_millis(after_ms),
            };
            check_left(&world, 1).map_err(|refusal| refusal.code)
        };
        assert_eq!(ask(&mut soft, 0, 10), Err(Code::NotReady));
        assert_eq!(ask(&mut soft, 0, MEMBER_SILENCE_MS), Err(Code::MemberNeeded));
        let seen = SeenMember {
            unix_ms: 0,
            address: "m3:1".into(),
            directory: 3,
            heard: begun,
        };
        soft.members.insert(3, seen);
        assert_eq!(ask(&mut soft, 5000, 20), Ok(()));
    }
}
