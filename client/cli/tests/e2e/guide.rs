//! Runs the commands of the README and of the guide. Each page gets a new `cairn dev`, and one bash for all its blocks.
//!
//! | in a page | meaning |
//! |---|---|
//! | a block of `sh` | runs, and must succeed |
//! | `<!-- sh: COMMANDS -->` | runs too, and readers don't see it |
//! | `<!-- needs systemd -->`, `<!-- needs libvirt -->` | the block below it does not run |
//! | `<!-- run by NAME -->` | this test function, or this script of `.ci/`, runs the commands of the block below it |

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use cairn_testkit::addresses::Loopback;
use cairn_testkit::dev::DevOptions;
use cairn_testkit::process::Guarded;
use cairn_testkit::tools;

use crate::support::{cairn, start_with};

const PAGE_BOUND: Duration = Duration::from_secs(180);
/// Blocks that are not commands. A block must name its language, so that no command is overlooked.
const OTHER_LANGUAGES: [&str; 8] = ["text", "hcl", "toml", "ini", "xml", "yaml", "rust", "mermaid"];
/// A VM connects to its disks, and ends before it boots. `start_site_b` starts a second cluster with the given address
/// for peers, and `at` selects the cluster of the next commands.
const PRELUDE: &str = r#"
qemu-system-x86_64() { echo quit | command qemu-system-x86_64 -S -nodefaults -display none -monitor stdio "$@"; }
declare -A sites=([a]=$CAIRN_CONFIG [b]=$PWD/b/cairn.toml)
at() { CAIRN_CONFIG=${sites[$1]}; }
start_site_b() {
  setpriv --pdeathsig KILL cairn dev --dir b --metas 1 --device-size 1G --volume other:8M --peer-listen "$1" >b.out &
  trap "kill $!; wait $!" EXIT
  until grep -qs 'cluster ready' b.out; do kill -0 $!; sleep 0.2; done
}
"#;

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}

fn files(path: &str, extension: &str) -> Vec<PathBuf> {
    let mut paths = vec![repository().join(path)];
    let mut found = Vec::new();
    while let Some(path) = paths.pop() {
        paths.extend(path.read_dir().into_iter().flatten().map(|entry| entry.unwrap().path()));
        found.extend(path.extension().is_some_and(|it| it == extension).then_some(path));
    }
    found.sort();
    found
}

/// The commands of a page that run here, and the names of the tests that run its others.
fn parse(page: &Path) -> (String, Vec<String>) {
    let text = fs::read_to_string(page).unwrap();
    let mut script = String::new();
    let mut tests = Vec::new();
    let mut is_excused = false;
    let mut lines = text.lines().map(str::trim);
    while let Some(line) = lines.next() {
        let comment = line.strip_prefix("<!-- ").and_then(|it| it.strip_suffix(" -->"));
        let comment = comment.unwrap_or_default();
        if let Some(language) = line.strip_prefix("```") {
            let block = Vec::from_iter(lines.by_ref().take_while(|line| *line != "```")).join("\n");
            match language {
                _ if is_excused || OTHER_LANGUAGES.contains(&language) => {}
                "sh" => script += &format!("{block}\n"),
                _ => panic!("{}: nothing runs this block:\n{block}", page.display()),
            }
        }
        script.extend(comment.strip_prefix("sh: ").map(|hidden| format!("{hidden}\n")));
        tests.extend(comment.strip_prefix("run by ").map(String::from));
        is_excused = comment.starts_with("run by ") || ["needs systemd", "needs libvirt"].contains(&comment);
    }
    (script, tests)
}

fn run_page(page: &Path, script: &str, nodes: &str) {
    let network = Loopback::lease();
    let tcp = format!("{}:10809", network.host(1));
    let options = DevOptions::new(cairn()).volumes(&["demo:64M"]);
    let dev = start_with(options.args(&["--nodes", nodes, "--nbd-tcp", &tcp]));
    let dir = dev.path().display();
    let work = dev.path().join("work");
    fs::create_dir(&work).unwrap();
    // Where the pages' paths and addresses are in this cluster.
    let script = script
        .replace("/tmp/c/", &format!("{dir}/"))
        .replace("/run/cairn/", &format!("{dir}/"))
        .replace("/etc/cairn/", &format!("{dir}/"))
        .replace("10.0.0.", network.host(0).to_string().trim_end_matches('0'));
    let programs = Path::new(cairn()).parent().unwrap().display();
    let scripts = page.parent().unwrap().display();
    let path = std::env::var("PATH").unwrap();
    let log = tempfile::NamedTempFile::new().unwrap();
    let output = || log.as_file().try_clone().unwrap();
    let mut bash = Command::new("bash");
    bash.args(["-euxo", "pipefail", "-c", &format!("{PRELUDE}{script}")])
        .current_dir(work)
        .env("PATH", format!("{programs}:{scripts}:{path}"))
        .env("CAIRN_CONFIG", dev.path().join("cairn.toml"))
        .env_remove("CAIRN_CREDENTIAL");
    bash.stdin(Stdio::null()).stdout(output()).stderr(output());
    let status = Guarded::new(bash.spawn().unwrap()).wait(PAGE_BOUND);
    let printed = fs::read_to_string(log.path()).unwrap();
    let is_done = status.is_some_and(|status| status.success());
    assert!(is_done, "{}: {status:?}:\n{printed}", page.display());
}

fn run_pages(is_chosen: fn(&Path) -> bool, nodes: &str) {
    let needed = [
        ("curl", "curl"),
        ("jq", "jq"),
        ("nbdcopy", "libnbd-bin"),
        ("qemu-img", "qemu-utils"),
        ("qemu-system-x86_64", "qemu-system-x86"),
    ];
    if !tools::available(&needed) {
        return;
    }
    for page in pages().filter(|page| is_chosen(page)) {
        let (script, _) = parse(&page);
        // The commands of the runbook need their problems: see `support/runbook.rs`.
        if !script.is_empty() && !page.ends_with("troubleshooting.md") {
            run_page(&page, &script, nodes);
        }
    }
}

fn pages() -> impl Iterator<Item = PathBuf> {
    ["README.md", "client/guide"]
        .into_iter()
        .flat_map(|path| files(path, "md"))
}

fn is_for_operators(page: &Path) -> bool {
    page.parent().unwrap().ends_with("operate")
}

#[test]
fn user_guide_commands_work() {
    run_pages(|page| !is_for_operators(page), "3");
}

/// The fourth node takes what another one gives up.
#[test]
fn operator_guide_commands_work() {
    run_pages(is_for_operators, "4");
}

#[test]
fn each_other_guide_code_block_names_an_existing_test() {
    let sources = files("client/cli/tests", "rs");
    let sources = String::from_iter(sources.iter().map(|path| fs::read_to_string(path).unwrap()));
    for page in pages() {
        for test in parse(&page).1 {
            let is_script = test.starts_with(".ci/") && repository().join(&test).exists();
            let exists = is_script || sources.contains(&format!("fn {test}("));
            assert!(exists, "{}: there is no test {test}", page.display());
        }
    }
}
