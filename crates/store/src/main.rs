//! The `ironclad-store` binary.

fn main() -> std::process::ExitCode {
    store::cmd::main()
}
