//! Standard output for commands. Unlike `println!`, it does not panic on a closed pipe.

use std::io::Write as _;

/// Prints a line with [`print_stdout`](crate::print_stdout). Takes the same arguments as `println!`.
#[macro_export]
macro_rules! outln {
    ($($arg:tt)*) => { $crate::print_stdout(&format!("{}\n", format_args!($($arg)*))) };
}

/// Writes to standard output. Exits the process on failure, with code 0 if the reader closed the
/// pipe.
pub fn print_stdout(text: &str) {
    let mut out = std::io::stdout().lock();
    if let Err(error) = out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        if error.kind() == std::io::ErrorKind::BrokenPipe {
            std::process::exit(0);
        }

        let _nowhere_to_report =
            writeln!(std::io::stderr(), "error: cannot write to standard output: {error}");
        std::process::exit(1);
    }
}
