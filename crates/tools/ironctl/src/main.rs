//! `ironctl`: the client commands, without the daemons.

fn main() -> std::process::ExitCode {
    ironctl::standalone::main()
}
