//! Parses storage class parameters and capacity ranges. Pure functions without I/O.

use std::collections::BTreeMap;

use cairn_api::admin::{self, Compression, FailureDomain, OnFull};
use cairn_proto::limits::{BLOCK_BYTES, REPLICAS_MAX, VOLUME_BYTES_MAX};
use tonic::Status;

use crate::limits::LABEL_BYTES_MAX;
use crate::v1::CapacityRange;

pub(super) type StringMap = BTreeMap<String, String>;

/// Prefix of the parameters that Kubernetes adds to a request.
const KUBERNETES: &str = "csi.storage.k8s.io/";

/// Converts storage class `parameters` into an admin API request to create a volume, with name and size left empty.
pub(super) fn of_volume(parameters: &StringMap, mutable: &StringMap) -> Result<admin::CreateVolumeRequest, Status> {
    if !mutable.is_empty() {
        return Err(Status::invalid_argument(
            "Cairn does not support mutable parameters: set parameters in the storage class",
        ));
    }
    let mut class = admin::CreateVolumeRequest {
        labels: labels(parameters),
        ..Default::default()
    };
    for (key, value) in parameters.iter().filter(|(key, _)| !key.starts_with(KUBERNETES)) {
        let wrong = |say: &str| {
            Status::invalid_argument(format!(
                "invalid value `{value:.64}` for parameter `{key}`: expected {say}"
            ))
        };
        match (key.as_str(), value.as_str()) {
            // Reject empty names: an empty `kek` from a template must not silently disable encryption.
            ("profile" | "tenant" | "kek", "") => return Err(wrong("a name (or omit the parameter)")),
            ("profile", name) => class.profile = name.into(),
            ("tenant", name) => class.tenant = name.into(),
            ("kek", name) => class.kek = Some(name.into()),
            ("replicas", count) => {
                let count = count.parse().ok().filter(|it| (1..=REPLICAS_MAX as u32).contains(it));
                class.replicas = count.ok_or_else(|| wrong(&format!("1 to {REPLICAS_MAX}")))?;
            }
            ("failureDomain", "device") => class.set_failure_domain(FailureDomain::Device),
            ("failureDomain", "host") => class.set_failure_domain(FailureDomain::Host),
            ("failureDomain", "rack") => class.set_failure_domain(FailureDomain::Rack),
            ("failureDomain", "room") => class.set_failure_domain(FailureDomain::Room),
            ("failureDomain", _) => return Err(wrong("device, host, rack or room")),
            ("onFull", "auto") => class.set_on_full(OnFull::Auto),
            ("onFull", "error") => class.set_on_full(OnFull::Error),
            ("onFull", "wait") => class.set_on_full(OnFull::Wait),
            ("onFull", _) => return Err(wrong("auto, wait or error")),
            ("compression", "auto") => class.set_compression(Compression::Auto),
            ("compression", "on") => class.set_compression(Compression::On),
            ("compression", "off") => class.set_compression(Compression::Off),
            ("compression", _) => return Err(wrong("on, off or auto")),
            _ => {
                return Err(unknown(
                    key,
                    "the valid parameters are profile, replicas, failureDomain, tenant, kek, onFull and compression",
                ));
            }
        }
    }
    if !class.profile.is_empty() && (class.replicas, class.failure_domain) != (0, 0) {
        return Err(Status::invalid_argument(
            "`replicas` and `failureDomain` can't be combined with a profile, which already sets them: omit them",
        ));
    }
    Ok(class)
}

/// Validates the `parameters` of a snapshot class, and returns the labels to set on the snapshot.
pub(super) fn of_snapshot(parameters: &StringMap) -> Result<StringMap, Status> {
    match parameters.keys().find(|key| !key.starts_with(KUBERNETES)) {
        Some(key) => Err(unknown(key, "snapshots accept no parameters")),
        None => Ok(labels(parameters)),
    }
}

fn unknown(key: &str, known: &str) -> Status {
    Status::invalid_argument(format!("unknown parameter `{key:.64}`: {known}"))
}

/// Derives labels from the Kubernetes namespace and object name in `parameters`, so that an operator can see who owns a
/// volume or snapshot.
fn labels(parameters: &StringMap) -> StringMap {
    let known = parameters.iter().filter_map(|(key, value)| {
        let label = match key.strip_prefix(KUBERNETES)?.split_once('/')? {
            (_, "namespace") => "csi/namespace",
            ("pvc" | "volumesnapshot" | "volumegroupsnapshot", "name") => "csi/object",
            _ => return None,
        };
        (value.len() <= LABEL_BYTES_MAX).then(|| (label.to_string(), value.clone()))
    });
    known.collect()
}

/// Returns the name of the first storage class parameter that `volume` does not satisfy, or `None` if it matches
/// `class`.
pub(super) fn difference(class: &admin::CreateVolumeRequest, volume: &admin::Volume) -> Option<&'static str> {
    fn differs<T: Default + PartialEq>(requested: T, has: T) -> bool {
        requested != T::default() && requested != has
    }
    let all = [
        ("profile", differs(class.profile.as_str(), volume.profile())),
        ("tenant", differs(class.tenant.as_str(), volume.tenant())),
        (
            "kek",
            differs(class.kek.as_ref(), volume.key.as_ref().map(|key| &key.kek)),
        ),
        ("replicas", differs(class.replicas, volume.replicas)),
        ("failureDomain", differs(class.failure_domain, volume.failure_domain)),
        ("onFull", differs(class.on_full, volume.on_full)),
        ("compression", differs(class.compression, volume.compression)),
    ];
    all.into_iter().find_map(|(key, differs)| differs.then_some(key))
}

/// Range of volume sizes that a CSI request accepts, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    /// Minimum size in bytes, or 0 if the caller leaves the choice to the plugin.
    pub(super) required: u64,
    limit: u64,
}

impl Sizes {
    pub(super) fn parse(range: CapacityRange) -> Result<Sizes, Status> {
        let (Ok(required), Ok(limit)) = (u64::try_from(range.required_bytes), u64::try_from(range.limit_bytes)) else {
            return Err(Status::invalid_argument("`capacity_range` has a negative size"));
        };
        let limit = if limit == 0 {
            VOLUME_BYTES_MAX
        } else {
            limit.min(VOLUME_BYTES_MAX)
        };
        Sizes { required, limit }.admitting(required, "the request")
    }

    /// Returns `self` if the size limit allows `bytes`, rounded up to whole blocks. Otherwise returns `OUT_OF_RANGE`,
    /// naming `what` as needing that size.
    pub(super) fn admitting(self, bytes: u64, what: &str) -> Result<Sizes, Status> {
        let bytes = rounded(bytes);
        let limit = self.limit;
        if bytes <= limit {
            return Ok(self);
        }
        Err(Status::out_of_range(format!(
            "{what} needs {bytes} bytes, but the limit is {limit}: volume sizes are multiples of 4 KiB, up to 256 TiB"
        )))
    }

    /// Picks the volume size: the required size, or `default` capped at the limit if none is required. The result is
    /// raised to `floor`, which must be within the limit, and rounded up to whole blocks.
    pub(super) fn choose(self, floor: u64, default: u64) -> u64 {
        let largest = self.limit - self.limit % BLOCK_BYTES as u64;
        let requested = if self.required == 0 {
            default.min(largest)
        } else {
            self.required
        };
        rounded(requested.max(floor))
    }

    pub(super) fn contains(self, bytes: u64) -> bool {
        (self.required..=self.limit).contains(&bytes)
    }
}

fn rounded(bytes: u64) -> u64 {
    bytes.max(1).next_multiple_of(BLOCK_BYTES as u64)
}
