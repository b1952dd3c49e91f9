//! `cairn completion` and `cairn man`: generate shell completion scripts and man pages.

use cairn_ops::Failure;
use clap::CommandFactory as _;

use crate::args::{Cli, Completion, Man};
use crate::output;

pub(crate) fn run(args: &Completion) -> Result<(), Failure> {
    output::print(&script(args.shell))
}

pub(crate) fn man(Man { dir }: &Man) -> Result<(), Failure> {
    let written = std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(Cli::command(), dir));
    written.map_err(|error| Failure::unwritable(dir, &error))
}

fn script(shell: clap_complete::Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "cairn", &mut script);
    String::from_utf8(script).expect("scripts are text")
}

#[cfg(test)]
mod tests {
    use clap_complete::Shell;

    use super::*;

    #[test]
    fn each_command_gets_a_manual_page() {
        let dir = tempfile::tempdir().unwrap();
        man(&Man {
            dir: dir.path().join("man1"),
        })
        .unwrap();
        let page = std::fs::read_to_string(dir.path().join("man1/cairn-volume-create.1")).unwrap();
        assert!(page.contains("replicas"), "{page}");
    }

    #[test]
    fn completion_script_of_each_shell_contains_the_subcommands() {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let script = script(shell);
            for word in ["volume", "resize", "inspect", "wipe-foreign"] {
                assert!(script.contains(word), "{shell}: {word}");
            }
        }
    }
}
