//! Plain file I/O through SQLite's VFS, so that one layer of fault injection sees all that the store writes.
#![allow(unsafe_code)]

use std::ffi::{CString, c_int, c_void};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::ptr::null_mut;

use rusqlite::{Connection, ffi};

use super::{SqliteOptions, file, vfs};
use crate::Error;

/// A file that SQLite has open, for as long as its owner is borrowed.
pub(super) struct VfsFile<'a> {
    file: *mut ffi::sqlite3_file,
    methods: &'a ffi::sqlite3_io_methods,
}

pub(super) fn wal_of(connection: &Connection) -> Result<VfsFile<'_>, Error> {
    let mut file: *mut ffi::sqlite3_file = null_mut();
    // SAFETY: the connection is open, and this operation stores a pointer where its last argument points.
    let code = unsafe {
        ffi::sqlite3_file_control(
            connection.handle(),
            c"main".as_ptr(),
            ffi::SQLITE_FCNTL_JOURNAL_POINTER,
            (&raw mut file).cast::<c_void>(),
        )
    };
    done(code)?;
    // SAFETY: SQLite's own file object, which lives as long as the connection; its methods are set while it is open.
    let methods = unsafe { file.as_ref().and_then(|file| file.pMethods.as_ref()) };
    let methods = methods.ok_or_else(|| missing("the WAL is not open"))?;
    Ok(VfsFile { file, methods })
}

impl VfsFile<'_> {
    pub(super) fn size(&self) -> Result<i64, Error> {
        let mut size = 0;
        // SAFETY: a method of the open file, called with that file.
        self.call(self.methods.xFileSize, |method| unsafe {
            method(self.file, &raw mut size)
        })?;
        Ok(size)
    }

    pub(super) fn read(&self, to: &mut [u8], offset: i64) -> Result<(), Error> {
        // SAFETY: as above; the length passed is the buffer's.
        self.call(self.methods.xRead, |method| unsafe {
            method(self.file, to.as_mut_ptr().cast(), length(to), offset)
        })
    }

    pub(super) fn write(&self, from: &[u8], offset: i64) -> Result<(), Error> {
        // SAFETY: as above.
        self.call(self.methods.xWrite, |method| unsafe {
            method(self.file, from.as_ptr().cast(), length(from), offset)
        })
    }

    pub(super) fn sync(&self) -> Result<(), Error> {
        // SAFETY: as above.
        self.call(self.methods.xSync, |method| unsafe {
            method(self.file, ffi::SQLITE_SYNC_NORMAL)
        })
    }

    fn call<M: Copy>(&self, method: Option<M>, run: impl FnOnce(M) -> c_int) -> Result<(), Error> {
        let method = method.ok_or_else(|| missing("the SQLite VFS lacks a required method"))?;
        done(run(method))
    }
}

/// A file that is no database, and whose every write is synced.
pub(crate) struct SyncedFile {
    /// The VFS's file object, which points into `_path`.
    object: Vec<u64>,
    _path: CString,
}

impl SyncedFile {
    /// SQLite's largest page; a VFS need not accept more at once.
    pub(crate) const MAX_WRITE_BYTES: usize = 64 << 10;

    /// Creates the file if it is missing.
    pub(crate) fn open(options: &SqliteOptions, path: &Path) -> Result<Self, Error> {
        if !sampan_util::disk::exists(path)? {
            file::private_file(path)?;
            file::sync_directory(&options.directory)?;
        }
        let terminated =
            |text: &[u8]| CString::new(text).map_err(|_| missing("a name contains a NUL byte"));
        let name = options
            .vfs
            .as_ref()
            .map_or(vfs::name().to_bytes(), String::as_bytes);
        let (name, path) = (terminated(name)?, terminated(path.as_os_str().as_bytes())?);

        // SAFETY: a registered VFS is never freed. The object has the size that the VFS requires, and neither it nor the
        // path moves while the file is open.
        unsafe {
            let vfs = ffi::sqlite3_vfs_find(name.as_ptr());
            let open = vfs.as_ref().and_then(|vfs| vfs.xOpen);
            let open = open.ok_or_else(|| missing("the SQLite VFS is not registered"))?;
            let mut object = vec![0_u64; (*vfs).szOsFile.unsigned_abs().div_ceil(8) as usize];
            // A WAL is not locked, and is synced with `fdatasync`.
            let flags = ffi::SQLITE_OPEN_READWRITE | ffi::SQLITE_OPEN_WAL;
            let code = open(
                vfs,
                path.as_ptr(),
                object.as_mut_ptr().cast(),
                flags,
                null_mut(),
            );
            let file = Self {
                object,
                _path: path,
            };
            done(code).map(|()| file)
        }
    }

    pub(crate) fn write(&mut self, bytes: &[u8], offset: u64) -> Result<(), Error> {
        let file = self
            .as_vfs_file()
            .ok_or_else(|| missing("the file is not open"))?;
        file.write(bytes, offset.cast_signed())?;
        file.sync()
    }

    fn as_vfs_file(&mut self) -> Option<VfsFile<'_>> {
        let file = self.object.as_mut_ptr().cast::<ffi::sqlite3_file>();
        // SAFETY: the object begins with the pointer to its methods, which is null unless the file is open.
        let methods = unsafe { (*file).pMethods.as_ref() }?;
        Some(VfsFile { file, methods })
    }
}

impl Drop for SyncedFile {
    fn drop(&mut self) {
        if let Some(VfsFile {
            file,
            methods:
                &ffi::sqlite3_io_methods {
                    xClose: Some(close),
                    ..
                },
        }) = self.as_vfs_file()
        {
            // SAFETY: the file is open, and is not used again.
            unsafe { close(file) };
        }
    }
}

fn length(piece: &[u8]) -> c_int {
    c_int::try_from(piece.len()).unwrap_or(c_int::MAX)
}

fn missing(what: &str) -> Error {
    Error::Io {
        what: what.to_owned(),
    }
}

fn done(code: c_int) -> Result<(), Error> {
    match code {
        ffi::SQLITE_OK => Ok(()),
        code => Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None).into()),
    }
}
