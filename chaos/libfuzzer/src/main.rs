//! Runs the target of `chaos fuzz` that `CAIRN_FUZZ_TARGET` names under libFuzzer, whose mutator is guided by coverage.
//! If `CAIRN_FUZZ_CORPUS` names libFuzzer's corpus directory, the target's valid inputs are first written there.

#![no_main]

use std::path::Path;
use std::sync::LazyLock;
use std::{env, fs};

use cairn_chaos::fuzz::{Target, targets};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = env::var("CAIRN_FUZZ_TARGET").unwrap_or_default();
    targets().find(|target| target.name == name).unwrap_or_else(|| {
        let names = Vec::from_iter(targets().map(|target| target.name));
        panic!("set CAIRN_FUZZ_TARGET to one of {}", names.join(", "))
    })
});

fn write_corpus() {
    let Some(directory) = env::var_os("CAIRN_FUZZ_CORPUS") else {
        return;
    };
    for (number, input) in (TARGET.corpus)().iter().enumerate() {
        let path = Path::new(&directory).join(format!("valid-{number}"));
        fs::write(&path, input).unwrap_or_else(|error| panic!("can't write {}: {error}", path.display()));
    }
}

libfuzzer_sys::fuzz_target!(init: write_corpus(), |input: &[u8]| {
    (TARGET.run)(input);
    let mut fixed = input.to_vec();
    (TARGET.fix_checksums)(&mut fixed);
    if fixed != input {
        (TARGET.run)(&fixed);
    }
});
