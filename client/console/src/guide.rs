//! Renders the runbook and the guide pages that it links to. Their Markdown is embedded in the binary.

use maud::Html;
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use cairn_proto::shell::quote;

macro_rules! pages {
    ($($dir:literal: $($name:literal)*;)*) => {
        &[$($(($name, include_str!(concat!("../../guide/", $dir, "/", $name, ".md"))),)*)*]
    };
}

/// The embedded guide pages, as `(name, Markdown)` pairs. The first entry is the runbook.
pub(crate) const PAGES: &[(&str, &str)] = pages! {
    "operate": "troubleshooting" "monitoring" "slow" "replace-disk" "add-node" "maintenance" "space" "qos" "tenants"
        "compression";
    "operate": "credentials" "new-root" "lost-metadata" "console" "notifications" "changes" "failover";
    "install": "upgrade";
    "use": "qemu" "snapshots" "backups" "import-export" "encryption" "mirrors";
    "reference": "devices" "services";
};

/// Returns the entry of `PAGES` with this name, or else the runbook.
pub(crate) fn find(name: &str) -> (&'static str, &'static str) {
    *PAGES.iter().find(|it| it.0 == name).unwrap_or(&PAGES[0])
}

pub(crate) fn title(page: &str) -> &str {
    page.lines()
        .find_map(|line| line.strip_prefix("# "))
        .unwrap_or_default()
}

/// Renders the section of the troubleshooting runbook for the health problem `code`, with `subject` (the affected
/// object, such as a node name) substituted into its example commands. Returns `None` if there is no such section.
pub(crate) fn section(code: &str, subject: &str) -> Option<Html> {
    let (name, runbook) = PAGES[0];
    let (_, rest) = runbook.split_once(&format!("\n### {code}\n"))?;
    Some(render(name, rest.split("\n##").next()?, subject))
}

/// Maps a Markdown `link` on the guide page `from` to a console URL. Returns `None` if the target page is not embedded.
fn target(from: &str, link: &str) -> Option<String> {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let name = if file.is_empty() {
        from
    } else {
        file.rsplit('/').next()?.strip_suffix(".md")?
    };
    let is_here = PAGES.iter().any(|(own, _)| *own == name) && !file.contains("concepts/");
    is_here.then(|| format!("guide?name={name}#{anchor}"))
}

/// Returns the anchor id for the heading `line`, following GitHub's rules.
fn anchor(line: &str) -> String {
    let kept = line.replace(|c: char| !c.is_alphanumeric() && !" -_".contains(c), "");
    kept.trim().to_lowercase().replace(' ', "-")
}

/// Renders the guide page `name` from `markdown` to HTML. The placeholder `$SUBJECT` is replaced by `subject` (the name
/// of the object that a health problem concerns) after parsing, so that the name cannot inject markup.
pub(crate) fn render(name: &str, markdown: &str, subject: &str) -> Html {
    let mut page = String::new();
    let mut is_linked = false;
    let events = Parser::new_ext(markdown, Options::ENABLE_TABLES).into_offset_iter();
    let events = events.filter_map(|(mut event, range)| {
        match &mut event {
            Event::Html(_) | Event::InlineHtml(_) | Event::Start(Tag::Image { .. }) | Event::End(TagEnd::Image) => {
                return None;
            }
            Event::Start(Tag::Heading { id, .. }) => *id = Some(anchor(&markdown[range]).into()),
            Event::Start(Tag::Link { dest_url, .. }) => {
                let target = target(name, dest_url);
                is_linked = target.is_some();
                *dest_url = target?.into();
            }
            Event::End(TagEnd::Link) if !is_linked => return None,
            Event::Text(text) | Event::Code(text) if !subject.is_empty() => {
                *text = text
                    .replace("\"$SUBJECT\"", "$SUBJECT")
                    .replace("$SUBJECT", &quote(subject))
                    .into();
            }
            _ => {}
        }
        Some(event)
    });
    pulldown_cmark::html::push_html(&mut page, events);
    Html::from_already_escaped(page)
}

#[cfg(test)]
mod tests {
    use cairn_api::ProblemCode;

    use super::*;

    #[test]
    fn each_problem_has_its_own_section() {
        for code in ProblemCode::ALL {
            let shown = section(code.as_str(), "host-2").unwrap().into_string();
            assert_eq!(shown.matches("<strong>Risk:").count(), 1, "{shown}");
            assert!(!shown.contains("$SUBJECT"), "{shown}");
        }
    }

    #[test]
    fn substituted_subject_is_html_escaped_and_shell_quoted() {
        let shown = render("qos", "`drain $SUBJECT`", "`<b>; reboot").into_string();
        assert_eq!(shown, "<p><code>drain '`&lt;b&gt;; reboot'</code></p>\n");
    }

    #[test]
    fn links_stay_within_the_console() {
        let shown = render("qos", "## A `b`\n[c](space.md#d) [e](https://example.org)", "").into_string();
        assert_eq!(
            shown,
            "<h2 id=\"a-b\">A <code>b</code></h2>\n<p><a href=\"guide?name=space#d\">c</a> e</p>\n"
        );
    }
}
