//! The `ironclad-pki` binary.

fn main() -> std::process::ExitCode {
    auth::pki_command::main()
}
