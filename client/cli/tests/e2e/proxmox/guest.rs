//! Runs the Perl tests on the kernel's NBD devices. Each story has a cluster and a Linux guest of its own.

use cairn_testkit::{linux, tools};

use super::HERE;
use crate::block::Host;
use crate::support::{cairn, start};

/// Runs the cases of `script` whose names begin with one of the words of `prefixes`.
fn run_story(script: &str, prefixes: &str) {
    if !linux::available() || !tools::available(&[("perl", "perl")]) {
        return;
    }
    let dev = start(&["demo:1M"]);
    let host = Host::boot(&dev);
    let program = cairn();
    let command = format!("CAIRN_PVE_DRIVER=nbd perl -T {HERE}/{script} {program} $dev 15 {prefixes}");
    println!("{}", host.sh(&command));
}

/// Defines a test for each story, and lists the arguments of their `run_story` in `STORIES`.
macro_rules! stories {
    ($($name:ident: $script:literal, $prefixes:literal;)*) => {
        const STORIES: &[(&str, &str)] = &[$(($script, $prefixes)),*];
        $(
            #[test]
            fn $name() {
                run_story($script, $prefixes);
            }
        )*
    };
}

// A story must end within `linux::BOUND`, also on a busy machine, so the kills are split by their method's initial.
stories! {
    vm_migrates: "vms.t", "migration";
    vm_disk_grows: "vms.t", "resize";
    old_vm_is_fenced: "vms.t", "fencing";
    vm_survives_export_restart: "vms.t", "export_restart";
    plugin_device_tests_pass_on_kernel_nbd_devices: "plugin.t", "pv2 pv6 pv7";
    plugin_methods_starting_with_a_to_c_survive_kill: "plugin.t", "pv9_kill_a pv9_kill_c";
    plugin_methods_starting_with_d_to_i_survive_kill: "plugin.t", "pv9_kill_d pv9_kill_e pv9_kill_f pv9_kill_i";
    plugin_methods_starting_with_r_survive_kill: "plugin.t", "pv9_kill_r";
    plugin_methods_starting_with_s_survive_kill: "plugin.t", "pv9_kill_s";
}

/// Returns the names in the Perl lines that have the form `{start}NAME => …`.
fn names_after<'a>(start: &str, perl: &'a str) -> Vec<&'a str> {
    let pairs = perl
        .lines()
        .filter_map(|line| line.strip_prefix(start)?.split_once(" => "));
    let names = Vec::from_iter(pairs.map(|(name, _)| name).filter(|name| !name.contains(' ')));
    assert!(!names.is_empty(), "no line has a name after {start:?}");
    names
}

#[track_caller]
fn assert_in_one_story(script: &str, case: &str) {
    let stories = STORIES.iter().filter(|story| story.0 == script);
    let prefixes = stories.flat_map(|story| story.1.split(' '));
    let count = prefixes.filter(|prefix| case.starts_with(*prefix)).count();
    assert_eq!(count, 1, "the case {case} of {script} must be in one story");
}

#[test]
fn each_perl_vm_case_and_kill_case_runs_in_exactly_one_test() {
    for case in names_after("case ", include_str!("vms.t")) {
        assert_in_one_story("vms.t", case);
    }
    let (_, rest) = include_str!("plugin.t").split_once("my %kills = (\n").unwrap();
    let (kills, _) = rest.split_once("\n);").unwrap();
    for method in names_after("    ", kills) {
        assert_in_one_story("plugin.t", &format!("pv9_kill_{method}"));
    }
}
