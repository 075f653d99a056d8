//! `ironctl`: the client commands, without the daemons.

fn main() -> std::process::ExitCode {
    commands::standalone::main()
}
