//! `src/control/v1.rs` is generated from `proto/*.proto` and checked in, so that a build needs no code generator.

use std::path::Path;
use std::{env, fs};

const FILES: [&str; 5] = [
    "types.proto",
    "access.proto",
    "control.proto",
    "node.proto",
    "member.proto",
];
/// With this variable set the file is written instead of compared.
const WRITE: &str = "CAIRN_WRITE_GENERATED";

#[test]
fn the_checked_in_code_is_what_the_proto_files_say() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let checked_in = root.join("src/control/v1.rs");
    let out = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let descriptors = protox::compile(FILES, [root.join("proto")]).unwrap();
    let generator = tonic_prost_build::configure().emit_rerun_if_changed(false);
    generator.out_dir(out).compile_fds(descriptors).unwrap();
    let generated = fs::read_to_string(out.join("cairn.control.v1.rs")).unwrap();
    if env::var_os(WRITE).is_some() {
        return fs::write(checked_in, generated).unwrap();
    }
    assert!(
        fs::read_to_string(checked_in).unwrap() == generated,
        "src/control/v1.rs is out of date: write it anew with `{WRITE}=1 cargo test -p cairn-proto --test generated`"
    );
}
