//! An example volume plugin that speaks Docker's plugin protocol: HTTP on a Unix socket.
//!
//! `shelf [SOCKET [DIRECTORY]]`: volumes are directories in `DIRECTORY/kept`, and are mounted in `DIRECTORY/shelves` while in
//! use. As a managed plugin it needs neither argument. The volume option `greeting=TEXT` is written to the volume's
//! file GREETING.
//!
//! Uses only the standard library and serves one request at a time, which is enough for an example.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CString, c_char, c_int, c_ulong, c_void};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::{env, fs, io};

const BODY_BYTES_MAX: usize = 1 << 20;
const MS_BIND: c_ulong = 4096;
const SIGTERM: c_int = 15;

unsafe extern "C" {
    fn mount(from: *const c_char, to: *const c_char, kind: *const c_char, flags: c_ulong, data: *const c_void)
    -> c_int;
    fn umount(at: *const c_char) -> c_int;
    fn signal(number: c_int, handler: extern "C" fn(c_int)) -> usize;
    fn _exit(status: c_int) -> !;
}

struct Shelf {
    kept: PathBuf,
    shown: PathBuf,
    /// The users of each volume. It is unmounted when the last one leaves.
    users: BTreeMap<String, BTreeSet<String>>,
}

fn main() -> io::Result<()> {
    // SAFETY: the handler only calls _exit, which is allowed in a signal handler.
    unsafe { signal(SIGTERM, stop) };
    let mut arguments = env::args().skip(1);
    let socket = arguments.next().unwrap_or_else(|| "/run/docker/plugins/shelf.sock".into());
    let directory = PathBuf::from(arguments.next().unwrap_or_else(|| "/".into()));
    let mut shelf = Shelf { kept: directory.join("kept"), shown: directory.join("shelves"), users: BTreeMap::new() };
    fs::create_dir_all(&shelf.kept)?;
    fs::create_dir_all(&shelf.shown)?;
    if let Some(parent) = Path::new(&socket).parent() {
        fs::create_dir_all(parent)?;
    }
    let _ = fs::remove_file(&socket);
    let listener = UnixListener::bind(&socket)?;
    println!("listening on {socket}");
    for stream in listener.incoming() {
        if let Err(error) = serve(&mut shelf, &stream?) {
            eprintln!("a request failed: {error}");
        }
    }
    Ok(())
}

/// Signal handler, needed because PID 1 of a container gets no default signal actions.
extern "C" fn stop(_: c_int) {
    // SAFETY: `_exit` terminates the process and never returns.
    unsafe { _exit(0) }
}

/// Serves one request and then closes the connection.
fn serve(shelf: &mut Shelf, stream: &UnixStream) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let mut first = String::new();
    reader.read_line(&mut first)?;
    let mut length = 0;
    loop {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        if line.trim().is_empty() {
            break;
        }
        if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().unwrap_or(0);
        }
    }
    let mut body = vec![0; length.min(BODY_BYTES_MAX)];
    reader.read_exact(&mut body)?;
    let body = String::from_utf8_lossy(&body);
    let method = first.split(' ').nth(1).unwrap_or_default().trim_start_matches('/');
    let answer = match shelf.answer(method, &body) {
        Ok(answer) => answer,
        Err(error) => format!("{{\"Err\": {:?}}}", error.to_string()),
    };
    println!("{method} {}", field(&body, "Name"));
    let head = "HTTP/1.1 200 OK\r\nContent-Type: application/vnd.docker.plugins.v1.1+json\r\nConnection: close";
    write!(&mut (&*stream), "{head}\r\nContent-Length: {}\r\n\r\n{answer}", answer.len())
}

impl Shelf {
    fn answer(&mut self, method: &str, body: &str) -> io::Result<String> {
        let name = field(body, "Name");
        if method.starts_with("VolumeDriver.") && (name.contains('/') || name.starts_with('.')) {
            return Err(io::Error::other("no name for a volume"));
        }
        let kept = self.kept.join(&name);
        let shown = self.shown.join(&name);
        match method {
            "Plugin.Activate" => Ok("{\"Implements\": [\"VolumeDriver\"]}".into()),
            "VolumeDriver.Create" => {
                fs::create_dir_all(&kept)?;
                let greeting = match field(body, "greeting") {
                    own if own.is_empty() => env::var("SHELF_GREETING").unwrap_or_default(),
                    own => own,
                };
                if !greeting.is_empty() {
                    fs::write(kept.join("GREETING"), greeting + "\n")?;
                }
                Ok("{}".into())
            }
            "VolumeDriver.Remove" => {
                fs::remove_dir_all(kept)?;
                Ok("{}".into())
            }
            "VolumeDriver.Mount" => {
                let users = self.users.entry(name).or_default();
                if users.is_empty() {
                    fs::create_dir_all(&shown)?;
                    bind(&kept, &shown)?;
                }
                users.insert(field(body, "ID"));
                Ok(format!("{{\"Mountpoint\": {shown:?}}}"))
            }
            "VolumeDriver.Unmount" => {
                let users = self.users.entry(name).or_default();
                if users.remove(&field(body, "ID")) && users.is_empty() {
                    let path = text(&shown)?;
                    // SAFETY: the path stays valid until the call returns.
                    check(unsafe { umount(path.as_ptr()) })?;
                    fs::remove_dir(&shown)?;
                }
                Ok("{}".into())
            }
            "VolumeDriver.Path" => Ok(format!("{{\"Mountpoint\": {shown:?}}}")),
            "VolumeDriver.Get" if kept.is_dir() => Ok(format!("{{\"Volume\": {}}}", self.describe(&name))),
            "VolumeDriver.Get" => Err(io::Error::other(format!("no volume {name} on the shelf"))),
            "VolumeDriver.List" => {
                let entries = fs::read_dir(&self.kept)?.flatten();
                let volumes: Vec<_> = entries.map(|e| self.describe(&e.file_name().to_string_lossy())).collect();
                Ok(format!("{{\"Volumes\": [{}]}}", volumes.join(", ")))
            }
            "VolumeDriver.Capabilities" => Ok("{\"Capabilities\": {\"Scope\": \"local\"}}".into()),
            other => Err(io::Error::other(format!("{other} is not known"))),
        }
    }

    fn describe(&self, name: &str) -> String {
        let is_used = self.users.get(name).is_some_and(|users| !users.is_empty());
        let place = if is_used { self.shown.join(name) } else { PathBuf::new() };
        format!("{{\"Name\": {name:?}, \"Mountpoint\": {place:?}}}")
    }
}

/// Returns the value of a JSON string field at any depth. Sufficient for what engines send.
fn field(json: &str, name: &str) -> String {
    let Some(at) = json.find(&format!("\"{name}\"")) else { return String::new() };
    let rest = json[at + name.len() + 2..].trim_start_matches([':', ' ']);
    rest.strip_prefix('"').and_then(|rest| rest.split('"').next()).unwrap_or_default().to_owned()
}

fn bind(from: &Path, to: &Path) -> io::Result<()> {
    let from = text(from)?;
    let to = text(to)?;
    // SAFETY: both paths stay valid until the call returns; a bind mount ignores the type and data arguments.
    check(unsafe { mount(from.as_ptr(), to.as_ptr(), std::ptr::null(), MS_BIND, std::ptr::null()) })
}

fn text(path: &Path) -> io::Result<CString> {
    CString::new(path.as_os_str().as_bytes()).map_err(io::Error::other)
}

fn check(status: c_int) -> io::Result<()> {
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
