//! The gRPC service `Space` (placement profiles, balancing and `cairn explain heal`), and the capacity information in
//! the cluster status.

use cairn_api::Code;
use cairn_api::admin::*;
use cairn_meta::convert::{compression, invalid, on_full, spread, to_failure_domain, to_on_full};
use cairn_meta::limits::DEFAULT_REPLICAS;
use cairn_meta::queries;
use cairn_meta::state::model::Spread;
use cairn_meta::state::policy::profiles;
use cairn_meta::state::policy::profiles::Medium;
use cairn_meta::state::volumes::labels::edited;
use cairn_meta::state::{Refusal, State, command};
use tonic::Status;

use crate::api::call::Call;
use crate::api::volumes::{edits, to_u8};

service! {
    "cairn.admin.v1.Space" {
        ListProfiles: unary(list_profiles),
        SetProfile: unary(set_profile),
        DeleteProfile: unary(delete_profile),
        GetBalance: unary(get_balance),
        ExplainHeal: unary(explain_heal),
    }
}

/// Parses a storage medium from `name`. Returns `None` if `name` equals the keyword given in `none`.
pub(super) fn medium(name: &str, none: &str) -> Result<Option<Medium>, Refusal> {
    match Medium::from_name(name) {
        None if name != none => Err(invalid(format!(
            "invalid medium: expected nvme, ssd, hdd, file or {none}"
        ))),
        medium => Ok(medium),
    }
}

fn to_profiles(state: &State) -> Profiles {
    let profiles = state.settings().profiles.iter().map(|(name, profile)| Profile {
        name: name.clone(),
        medium: profile.medium.map(|medium| medium.to_string()),
        labels: profile.labels.clone(),
        replicas: profile.replicas.into(),
        write_quorum: profile.write_quorum.into(),
        failure_domain: to_failure_domain(profile.spread).into(),
        volumes: state.volumes_in_profile(name),
        limits: Limits::of(profile.qos),
        on_full: to_on_full(profile.on_full).into(),
        compression: match profile.compresses {
            true => Compression::On.into(),
            false => Compression::Off.into(),
        },
    });
    Profiles {
        profiles: profiles.collect(),
    }
}

async fn list_profiles(call: Call, _: ListProfilesRequest) -> Result<Profiles, Status> {
    call.read(|cluster, _| Ok(to_profiles(cluster.state))).await
}

async fn set_profile(call: Call, request: SetProfileRequest) -> Result<Profile, Status> {
    let name = request.name.clone();
    let response = call.propose(
        |cluster, _| changed_profile(cluster.state, request),
        move |_, cluster| {
            let mut all = to_profiles(cluster.state).profiles.into_iter();
            all.find(|profile| profile.name == name).unwrap_or_default()
        },
    );
    response.await
}

fn changed_profile(state: &State, request: SetProfileRequest) -> Result<command::Command, Refusal> {
    let name = request.name;
    let default = profiles::Profile {
        medium: None,
        labels: Default::default(),
        replicas: DEFAULT_REPLICAS,
        write_quorum: DEFAULT_REPLICAS / 2 + 1,
        spread: Spread::Host,
        qos: Default::default(),
        on_full: Default::default(),
        compresses: true,
    };
    let old = if request.create {
        &default
    } else {
        state.profile(&name)?
    };
    let quorum = request
        .write_quorum
        .or(request.replicas.map(|replicas| replicas / 2 + 1));
    let new = profiles::Profile {
        medium: request.medium.map_or(Ok(old.medium), |name| medium(&name, "any"))?,
        labels: edited(
            &old.labels,
            &edits(request.set_labels.into_iter(), request.remove_labels),
        ),
        replicas: request
            .replicas
            .map_or(Ok(old.replicas), |it| to_u8(it, "number of replicas"))?,
        write_quorum: quorum.map_or(Ok(old.write_quorum), |it| to_u8(it, "write quorum"))?,
        spread: match request.failure_domain {
            0 => old.spread,
            number => spread(number)?,
        },
        qos: request.limits.unwrap_or_default().applied_to(old.qos),
        on_full: on_full(request.on_full)?.unwrap_or(old.on_full),
        compresses: compression(request.compression)?.map_or(old.compresses, |it| {
            it != cairn_meta::state::volumes::compression::Compression::Off
        }),
    };
    if request.create && state.profile(&name).is_ok_and(|known| *known != new) {
        let message = format!(
            "profile `{name}` already exists with different settings: change it with `cairn profile set {name}`"
        );
        return Err(Refusal::new(Code::NameTaken, message));
    }
    let profile = Some(new);
    Ok(command::SetProfile { name, profile }.into())
}

async fn delete_profile(call: Call, DeleteProfileRequest { name }: DeleteProfileRequest) -> Result<Profiles, Status> {
    let delete = command::SetProfile { name, profile: None };
    call.propose(|_, _| Ok(delete.into()), |_, cluster| to_profiles(cluster.state))
        .await
}

async fn get_balance(call: Call, _: GetBalanceRequest) -> Result<Balance, Status> {
    let read = call.read(queries::space::balance);
    read.await
}

async fn explain_heal(mut call: Call, request: ExplainHealRequest) -> Result<ExplainHealResponse, Status> {
    let only = request
        .volume
        .map(|volume| call.target_volume(Some(volume)))
        .transpose()?;
    let read = call.read(move |cluster, access| queries::space::explain_heal(cluster, access, only));
    read.await
}
