//! Tests that keep the guide true. `tests/e2e/guide.rs` runs its commands.

mod reference;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use cairn_api::ProblemCode;
use cairn_cli::config::Config;
use cairn_http::catalog;

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}

fn read(path: impl AsRef<Path>) -> String {
    let path = repository().join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns all files with `extension` under the repository directory `dir`, skipping build output, `.git` and
/// development cluster data.
fn files(dir: &str, extension: &str) -> Vec<PathBuf> {
    let mut paths = vec![repository().join(dir)];
    let mut found = Vec::new();
    while let Some(path) = paths.pop() {
        if path.extension().is_some_and(|it| it == extension) {
            found.push(path);
        } else if !["target", ".git", "cairn-data"].iter().any(|name| path.ends_with(name)) {
            paths.extend(path.read_dir().into_iter().flatten().map(|entry| entry.unwrap().path()));
        }
    }
    found
}

/// Returns the Markdown `page` with its fenced code blocks removed.
fn prose(page: &str) -> String {
    String::from_iter(page.split("```").step_by(2))
}

/// Returns the link anchors that GitHub generates for the headings of the Markdown `page`.
fn anchors(page: &str) -> BTreeSet<String> {
    let anchor = |line: &str| {
        let title = line.strip_prefix('#')?.trim_start_matches('#').trim().to_lowercase();
        let kept = title.replace(|c: char| !c.is_alphanumeric() && !" -_".contains(c), "");
        Some(kept.replace(' ', "-"))
    };
    prose(page).lines().filter_map(anchor).collect()
}

#[test]
fn each_guide_link_resolves() {
    let mut count = 0;
    let mut broken = Vec::new();
    for page in files("", "md") {
        let text = prose(&read(&page));
        let links = text
            .split("](")
            .skip(1)
            .filter_map(|rest| Some(rest.split_once(')')?.0));
        for link in links.filter(|link| !link.contains("://") && !link.contains("::")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() {
                page.clone()
            } else {
                page.with_file_name(file)
            };
            count += 1;
            if !target.exists() || !(anchor.is_empty() || anchors(&read(&target)).contains(anchor)) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(count > 100 && broken.is_empty(), "of {count}: {broken:#?}");
}

#[test]
fn each_page_is_in_the_index() {
    let index = read("client/guide/README.md");
    for page in files("client/guide", "md") {
        let name = page
            .strip_prefix(repository().join("client/guide"))
            .unwrap()
            .display()
            .to_string();
        assert!(name == "README.md" || index.contains(&format!("]({name})")), "{name}");
    }
}

#[test]
fn each_problem_code_has_a_tested_runbook_section_and_alert_rule() {
    let page = read("client/guide/operate/troubleshooting.md");
    let [rules, rule_tests] =
        ["yml", "test.yml"].map(|end| read(format!("client/deploy/prometheus/cairn.rules.{end}")));
    let tests = files("client/cli/tests", "rs").into_iter().map(read);
    let tests = String::from_iter(tests.filter(|text| text.contains("Runbook::") || text.contains(".runbook()")));
    let codes = BTreeSet::from_iter(ProblemCode::ALL.iter().map(|code| code.as_str()));
    for (what, text, before, after) in [
        ("sections", &page, "\n### ", '\n'),
        ("alerts", &rules, " labels: {code: ", ','),
        ("tests of alerts", &rule_tests, ", code: ", ','),
        ("tests of sections", &tests, ".sees(\"", '"'),
    ] {
        let found = BTreeSet::from_iter(text.split(before).skip(1).map(|rest| rest.split_once(after).unwrap().0));
        assert!(found == codes, "the {what} differ in {:?}", &found ^ &codes);
    }
    for (code, text) in page.split("\n### ").skip(1).map(|it| it.split_once("\n\n").unwrap()) {
        let severity = ProblemCode::parse(code).unwrap().severity().as_str();
        assert!(text.to_lowercase().starts_with(severity), "{code} is {severity}");
        assert!(
            rules.contains(&format!("{{code: {code}, severity: {severity}}}")),
            "{code} is {severity}"
        );
        for part in [
            "**Guests:**",
            "**Risk:**",
            "**Don't:**",
            "**Look:**",
            "**Do:**",
            "```sh",
        ] {
            assert!(text.contains(part), "{code} lacks {part}");
        }
    }
}

/// Returns the `cairn_…` metric names that appear in `text` between two `quote` characters.
fn metrics_in(text: &str, quote: char) -> Vec<String> {
    let name = |rest: &str| {
        let end = rest.find(|c: char| !c.is_ascii_lowercase() && c != '_')?;
        let is_metric = rest[..end].contains('_') && rest[end..].starts_with(quote);
        is_metric.then(|| format!("cairn_{}", &rest[..end]))
    };
    text.split(&format!("{quote}cairn_")).skip(1).filter_map(name).collect()
}

#[test]
fn metric_catalog_matches_metrics_in_code_and_guide() {
    let sources = ["client", "meta", "proto", "storage-node"].map(|dir| files(dir, "rs"));
    let mut in_code = BTreeSet::new();
    for path in sources.concat() {
        let is_test = path
            .strip_prefix(repository())
            .unwrap()
            .to_string_lossy()
            .contains("tests");
        if !is_test && !path.ends_with("http/src/catalog.rs") {
            in_code.extend(metrics_in(read(&path).split("\nmod tests {").next().unwrap(), '"'));
        }
    }
    let metrics = catalog::ALL.iter().flat_map(|(_, metrics)| *metrics);
    let listed = BTreeSet::from_iter(metrics.map(|metric| metric.name.to_string()));
    let mut wrong = Vec::from_iter(in_code.symmetric_difference(&listed).cloned());
    let in_guide = files("client/guide", "md")
        .into_iter()
        .flat_map(|page| metrics_in(&read(page), '`'));
    wrong.extend(in_guide.filter(|name| !listed.contains(name)));
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn each_configuration_in_the_guide_is_valid() {
    for page in files("client/guide", "md") {
        let text = read(&page);
        let blocks = text
            .split("```toml\n")
            .skip(1)
            .map(|rest| rest.split_once("```").unwrap().0);
        for block in blocks.filter(|block| !block.starts_with("[dependencies]")) {
            let file = format!("version = 1\n{}", block.trim_start_matches("version = 1\n"));
            Config::parse(&page, &file).unwrap_or_else(|error| panic!("{error}"));
        }
    }
}
