//! `ironclad completion`: prints a shell completion script.

use clap_complete::Shell;

/// Arguments of `completion`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  source <(ironclad completion bash)
  ironclad completion zsh > \"${fpath[1]}/_ironclad\"
  ironclad completion fish > ~/.config/fish/completions/ironclad.fish")]
pub struct Args {
    /// The shell to print a script for
    shell: Shell,
}

/// Prints the completion script of `command`.
pub fn main(args: &Args, mut command: clap::Command) -> anyhow::Result<()> {
    // The generator panics on a closed pipe, so it writes to a buffer.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "ironclad", &mut script);

    daemon::print_stdout(&String::from_utf8(script)?);
    Ok(())
}
