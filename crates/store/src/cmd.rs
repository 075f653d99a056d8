//! The command line of `ironclad-store`, with its maintenance subcommands.

pub mod import;
pub mod member_replace;
pub mod snapshot;

use std::process::ExitCode;

/// Runs the store, or the `snapshot`, `import` or `member` subcommand, with the arguments of this
/// process.
pub fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let result = match args.split_first() {
        Some((subcommand, rest)) if subcommand == "snapshot" => snapshot::run(rest),
        Some((subcommand, rest)) if subcommand == "import" => import::run(rest),
        Some((subcommand, rest)) if subcommand == "member" => member_replace::run(rest),
        _ => return daemon::start("store", crate::run),
    };

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("ironclad-store: {error:#}");
            ExitCode::FAILURE
        }
    }
}
