//! The example program: it runs, and the guide shows it as it is.

use crate::support::start;

#[path = "../../../examples/hello.rs"]
#[allow(dead_code, reason = "its `main` is for the command line")]
mod hello;

#[test]
fn the_example_writes_a_line_and_reads_it_back() {
    let dev = start(&["demo:64M"]);
    let credential = dev.path().join("export.cairn").display().to_string();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let said = runtime.block_on(hello::hello(&credential, "demo")).unwrap();
    assert_eq!(said, "Hello, volume! 4096 bytes of demo hold data.");
}

#[test]
fn rust_guide_contains_the_current_example_source() {
    let example = include_str!("../../../examples/hello.rs");
    let (_, code) = example.split_once("\n\n").expect("a description comes first");
    assert!(include_str!("../../../guide/use/rust.md").contains(code));
}
