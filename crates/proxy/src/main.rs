//! The `ironclad-proxy` daemon.

/// Unlike glibc's allocator, jemalloc returns the memory of the initial list to the OS.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    proxy::main()
}
