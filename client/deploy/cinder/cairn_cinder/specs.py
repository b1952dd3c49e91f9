"""The extra specs of a volume type that configure Cairn."""

import dataclasses

from cinder import exception
from cinder.volume import volume_types

DESCRIPTIONS = {
    "cairn:profile": "Placement profile of the volume.",
    "cairn:kek": "Name of the key-encryption key under which the volume is encrypted.",
}


@dataclasses.dataclass(frozen=True)
class Specs:
    """The values of the extra specs in `DESCRIPTIONS`, or None for those that are absent."""

    profile: str | None
    kek: str | None

    @classmethod
    def of_type(cls, type_id):
        """Reads a volume type. Refuses unknown and empty specs, or a typo would yield an unencrypted volume."""
        specs = volume_types.get_volume_type_extra_specs(type_id)
        for key, value in specs.items():
            if key.lower().startswith("cairn:") and not (key in DESCRIPTIONS and value):
                reason = f"the extra spec `{key}` is unknown or empty: use {' or '.join(DESCRIPTIONS)}, with a name"
                raise exception.InvalidVolumeType(reason=reason)
        return cls(profile=specs.get("cairn:profile"), kek=specs.get("cairn:kek"))

    def options(self):
        """Returns the options for `volume create` and `volume clone`."""
        # Without explicit defaults, a clone would inherit the placement of a source of another type (OS8).
        placement = [f"--profile={self.profile}"] if self.profile else ["--replicas=3", "--failure-domain=host"]
        return placement + (["--encrypt", f"--kek={self.kek}"] if self.kek else [])
