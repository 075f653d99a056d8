//! The `ironclad-store` binary.

/// Returns the memory of a burst of writes to the OS.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    store::cmd::main()
}
