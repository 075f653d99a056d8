//! The `ironclad-dns` daemon.

fn main() -> std::process::ExitCode {
    dns::main()
}
