//! The `ironclad-store` binary: runs the store, or the `snapshot`, `import` or `member` subcommand.

use std::process::ExitCode;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let result = match args.split_first() {
        Some((subcommand, rest)) if subcommand == "snapshot" => store::cmd::snapshot::run(rest),
        Some((subcommand, rest)) if subcommand == "import" => store::cmd::import::run(rest),
        Some((subcommand, rest)) if subcommand == "member" => store::cmd::member_replace::run(rest),
        _ => return daemon::start("store", store::run),
    };

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("ironclad-store: {error:#}");
            ExitCode::FAILURE
        }
    }
}
