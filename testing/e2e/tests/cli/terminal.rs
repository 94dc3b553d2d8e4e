//! An interactive shell on a pseudo-terminal.

#![allow(unsafe_code, reason = "std has no terminals or sessions")]

use super::real_stores::TIMEOUT;
use rdb_testkit::wait::eventually;
use rustix::io::{FdFlags, fcntl_setfd};
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::FromRawFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use std::ptr::null_mut;
use std::sync::{Arc, Mutex};

/// Makes a command start a session, without the terminal that the tests may run on.
pub(super) fn in_new_session(command: &mut Command) -> &mut Command {
    // SAFETY: the closure makes one system call, and neither allocates nor locks.
    unsafe { command.pre_exec(|| Ok(rustix::process::setsid().map(drop)?)) }
}

pub(super) struct Terminal {
    keyboard: File,
    /// The output that no `expect` has passed yet.
    screen: Arc<Mutex<String>>,
    shell: Child,
}

impl Terminal {
    /// Starts bash with job control in `dir`. `flaredb` is on its PATH and uses `endpoints`.
    pub(super) fn open(dir: &Path, endpoints: &str) -> Terminal {
        let (mut master, mut slave) = (0, 0);
        let mut size = libc::winsize { ws_row: 40, ws_col: 160, ws_xpixel: 0, ws_ypixel: 0 };
        // SAFETY: the pointers are valid or null, and on success both descriptors are new.
        let [keyboard, device] = unsafe {
            let opened =
                libc::openpty(&mut master, &mut slave, null_mut(), null_mut(), &raw mut size);
            assert_eq!(opened, 0);
            [master, slave].map(|fd| File::from_raw_fd(fd))
        };
        for file in [&keyboard, &device] {
            fcntl_setfd(file, FdFlags::CLOEXEC).unwrap();
        }
        let programs = rdb_e2e::process::cli().parent().unwrap();
        let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap());
        let mut shell = Command::new("bash");
        shell
            .args(["--norc", "--noprofile", "--noediting", "-i"])
            .current_dir(dir)
            .envs([("PATH", &*path), ("FLAREDB_ENDPOINTS", endpoints), ("HISTFILE", "")])
            .stdin(device.try_clone().unwrap())
            .stdout(device.try_clone().unwrap())
            .stderr(device);
        // SAFETY: the closure makes only async-signal-safe calls.
        unsafe {
            in_new_session(&mut shell).pre_exec(|| {
                // The test runner may ignore these, and a shell would pass that on.
                for signal in [libc::SIGINT, libc::SIGHUP, libc::SIGTSTP, libc::SIGTTIN] {
                    libc::signal(signal, libc::SIG_DFL);
                }
                libc::ioctl(0, libc::TIOCSCTTY as _, 0);
                Ok(())
            });
        }
        let screen = Arc::<Mutex<String>>::default();
        let (mut output, shown) = (keyboard.try_clone().unwrap(), screen.clone());
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(count @ 1..) = output.read(&mut bytes) {
                *shown.lock().unwrap() += &String::from_utf8_lossy(&bytes[..count]);
            }
        });
        Terminal { keyboard, screen, shell: shell.spawn().unwrap() }
    }

    pub(super) fn press(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).unwrap();
    }

    /// Waits for `text`, which must differ from the echo of what was typed.
    pub(super) async fn expect(&self, text: &str) {
        self.read_through(text).await;
    }

    /// Like [`Terminal::expect`], and returns the output up to the end of `text`.
    pub(super) async fn read_through(&self, text: &str) -> String {
        let shown = eventually(TIMEOUT, text, async || {
            let mut screen = self.screen.lock().unwrap();
            let at = screen.find(text).ok_or_else(|| screen.clone())?;
            let passed: String = screen.drain(..at + text.len()).collect();
            Ok(passed)
        });
        shown.await.unwrap()
    }
}

impl Drop for Terminal {
    /// The shell passes the hangup on to its jobs.
    fn drop(&mut self) {
        let shell = rustix::process::Pid::from_child(&self.shell);
        let _ = rustix::process::kill_process(shell, rustix::process::Signal::HUP);
        let _ = self.shell.wait();
    }
}
