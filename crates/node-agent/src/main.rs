//! The `ironclad-node-agent` daemon.

fn main() -> std::process::ExitCode {
    node_agent::main()
}
