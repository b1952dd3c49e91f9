//! A device on LUKS. It runs in a virtual machine, because the kernel of the tests may lack device-mapper.

use std::time::Duration;

use cairn_testkit::machine::Guest;
use cairn_testkit::tools;

use crate::support::cairn;

const BOUND: Duration = Duration::from_secs(300);

/// The commands of `guide/use/encryption.md`, with a cheap derivation of the key, with and without a write cache.
const SCENARIO: &str = r#"
export DM_DISABLE_UDEV=1 CAIRN_PLANTED=none
mkdir -p /run/cryptsetup
echo secret > /key
must /sbin/cryptsetup luksFormat -q --sector-size 4096 --pbkdf pbkdf2 --pbkdf-force-iterations 1000 /dev/vda /key
for cache in back through; do
  echo "write $cache" > /sys/block/vda/cache_type
  must /sbin/cryptsetup open --key-file /key /dev/vda cairn0
  if [ $cache = back ]; then
    must /sbin/cairn device format /dev/mapper/cairn0 --wipe-foreign /dev/mapper/cairn0
    must /sbin/cairn device format /dev/mapper/cairn0 --cluster 01010101-0101-0101-0101-010101010101
  fi
  must /sbin/cairn device inspect /dev/mapper/cairn0 --json
  say "write $cache: $(grep -o '"volatile_cache": *[a-z]*' /tmp/out | grep -oE 'true|false')"
  must /sbin/cryptsetup close cairn0
done
"#;

#[test]
fn the_write_cache_of_a_disk_is_detected_through_luks() {
    let Some(mut guest) = Guest::new() else { return };
    if !tools::available(&[("cryptsetup", "cryptsetup-bin")])
        || !guest.add_modules(&["dm-mod", "dm-crypt", "ecb", "xts"])
    {
        return;
    }
    guest.add_program(tools::find("cryptsetup").unwrap());
    guest.add_program(cairn().into());
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let disk = dir.path().join("disk");
    std::fs::File::create(&disk).unwrap().set_len(256 << 20).unwrap();
    let drive = format!("file={},format=raw", disk.display());
    let machine = guest.boot_with(&drive, SCENARIO, &[], dir.path(), &["-m", "768"]);
    let said = machine.outcome(BOUND).expect_success().said;
    assert_eq!(said, ["write back: true", "write through: false"]);
}
