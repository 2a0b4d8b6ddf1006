//! Host name resolution in statically linked binaries.
//!
//! `/etc/nsswitch.conf` lists the NSS modules that the C library uses. A static binary loads them
//! from the system it runs on, where they may be missing or built for another C library. Resolution
//! then fails or glibc aborts, as it does with `myhostname` on Debian 11.

/// Restricts host name resolution in a static binary to glibc's built-in sources, `/etc/hosts` and
/// then DNS. Has no effect in a dynamically linked binary. Call it before spawning any thread.
pub fn disable_modules_if_static() {
    #[cfg(target_env = "gnu")]
    if is_static() {
        // SAFETY: both arguments are NUL-terminated strings, and glibc copies what it keeps.
        let status = unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
        debug_assert_eq!(
            status, 0,
            "glibc rejected the host name sources 'files dns', which are built in since glibc 2.34"
        );
    }
}

/// Returns whether this binary is statically linked, that is, the kernel reports no dynamic linker
/// address.
#[cfg(target_env = "gnu")]
fn is_static() -> bool {
    // SAFETY: `getauxval` only reads the process's auxiliary vector.
    unsafe { libc::getauxval(libc::AT_BASE) == 0 }
}

#[cfg(target_env = "gnu")]
unsafe extern "C" {
    /// Overrides the `/etc/nsswitch.conf` entry for `database` with `modules`. Declared in
    /// `<nss.h>`.
    fn __nss_configure_lookup(
        database: *const libc::c_char,
        modules: *const libc::c_char,
    ) -> libc::c_int;
}
