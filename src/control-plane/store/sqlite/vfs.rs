//! SQLite's `unix` VFS, except that it syncs the WAL with `fdatasync`.
//!
//! The bundled SQLite calls `fsync` unless it is compiled with a flag that only Cargo's configuration can pass, and
//! `cargo install --git` does not read ours. `fsync` also commits the file system's journal for a mere timestamp, which
//! slows every write and wears flash.
#![allow(unsafe_code)]

use std::ffi::{CStr, OsStr, c_char, c_int};
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::sync::OnceLock;

use rusqlite::ffi::{self, sqlite3_file, sqlite3_io_methods, sqlite3_vfs};

const NAME: &CStr = c"sampan";
const BASE: &CStr = c"unix";

/// Registers the VFS on first use and returns its name, or that of the base if it cannot be registered.
pub(super) fn name() -> &'static CStr {
    static REGISTERED: OnceLock<bool> = OnceLock::new();
    match REGISTERED.get_or_init(register) {
        true => NAME,
        false => BASE,
    }
}

fn register() -> bool {
    // SAFETY: the base VFS is static, and the copy is leaked, as SQLite keeps the pointer.
    unsafe {
        // Memory statistics take a lock on every allocation. Refused, harmlessly, once SQLite is initialised.
        ffi::sqlite3_config(ffi::SQLITE_CONFIG_MEMSTATUS, 0);
        let Some(base) = ffi::sqlite3_vfs_find(BASE.as_ptr()).as_ref() else {
            return false;
        };
        let vfs = Box::new(sqlite3_vfs {
            zName: NAME.as_ptr(),
            xOpen: Some(open),
            ..*base
        });
        ffi::sqlite3_vfs_register(Box::into_raw(vfs), 0) == ffi::SQLITE_OK
    }
}

/// `methods` comes first, so that a file's `pMethods` also points to its `Wal`.
#[repr(C)]
struct Wal {
    methods: sqlite3_io_methods,
    base: &'static sqlite3_io_methods,
    /// A second descriptor, as SQLite does not expose its own. Closing it drops no lock: the WAL file has none.
    file: File,
    /// SQLite's first sync also makes the file's directory entry durable.
    is_linked: bool,
}

unsafe extern "C" fn open(
    _: *mut sqlite3_vfs,
    path: *const c_char,
    file: *mut sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    // SAFETY: the arguments are SQLite's own. A WAL always has a path, and the base's method tables are static.
    unsafe {
        let vfs = ffi::sqlite3_vfs_find(BASE.as_ptr());
        let Some(base_open) = vfs.as_ref().and_then(|vfs| vfs.xOpen) else {
            return ffi::SQLITE_CANTOPEN;
        };
        let code = base_open(vfs, path, file, flags, out_flags);
        if code == ffi::SQLITE_OK
            && flags & ffi::SQLITE_OPEN_WAL != 0
            && let Some(base) = (*file).pMethods.as_ref()
            && let Ok(own) = File::open(OsStr::from_bytes(CStr::from_ptr(path).to_bytes()))
        {
            let wal = Box::new(Wal {
                methods: sqlite3_io_methods {
                    xSync: Some(sync),
                    xClose: Some(close),
                    ..*base
                },
                base,
                file: own,
                is_linked: false,
            });
            (*file).pMethods = Box::into_raw(wal).cast();
        }
        code
    }
}

unsafe extern "C" fn sync(file: *mut sqlite3_file, flags: c_int) -> c_int {
    // SAFETY: only files that `open` gave a `Wal` have this method, and SQLite uses a file from one thread at a time.
    unsafe {
        let wal = (*file).pMethods.cast::<Wal>().cast_mut();
        if !(*wal).is_linked {
            let base_sync = (*wal).base.xSync;
            let code = base_sync.map_or(ffi::SQLITE_IOERR_FSYNC, |sync| sync(file, flags));
            (*wal).is_linked = code == ffi::SQLITE_OK;
            return code;
        }
        match (*wal).file.sync_data() {
            Ok(()) => ffi::SQLITE_OK,
            Err(_) => ffi::SQLITE_IOERR_FSYNC,
        }
    }
}

unsafe extern "C" fn close(file: *mut sqlite3_file) -> c_int {
    // SAFETY: as in `sync`; SQLite closes a file once.
    unsafe {
        let wal = Box::from_raw((*file).pMethods.cast::<Wal>().cast_mut());
        (*file).pMethods = wal.base;
        wal.base.xClose.map_or(ffi::SQLITE_OK, |close| close(file))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use rusqlite::{Connection, OpenFlags};

    #[test]
    fn the_wal_has_a_descriptor_of_ours_for_as_long_as_it_is_open() {
        let directory = std::env::temp_dir().join(format!("sampan-vfs-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let descriptors = || {
            let all = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
            let targets = all.filter_map(|entry| std::fs::read_link(entry.path()).ok());
            let is_wal = |path: &str| path.contains("sampan-vfs-") && path.contains("-wal");
            targets
                .filter(|path| is_wal(&path.to_string_lossy()))
                .count()
        };
        let (path, flags) = (directory.join("db"), OpenFlags::default());
        let open = || Connection::open_with_flags_and_vfs(&path, flags, super::name()).unwrap();
        let connection = open();
        let writes = "PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL; CREATE TABLE t(n); INSERT INTO t VALUES (7);";
        connection.execute_batch(writes).unwrap();
        assert_eq!(descriptors(), 2);
        drop(connection);
        assert_eq!(descriptors(), 0);
        let read = open().query_row("SELECT n FROM t", [], |row| row.get::<_, i64>(0));
        assert_eq!(read.unwrap(), 7);
        std::fs::remove_dir_all(&directory).unwrap();
    }
}
