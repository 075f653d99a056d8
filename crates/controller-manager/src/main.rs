//! The `ironclad-controller-manager` daemon.

/// Objects are trees of small, short-lived allocations, on which glibc's allocator spends a quarter
/// of the CPU time.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    controller_manager::main()
}
