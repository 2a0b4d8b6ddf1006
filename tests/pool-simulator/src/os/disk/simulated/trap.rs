//! Diverts the file system calls of this process to the simulated disks.
//!
//! A seccomp filter turns each into SIGSYS, whose handler runs it on the calling thread. So no library can
//! bypass the simulation, and the product needs no hook. Other programs cannot be started afterwards.

use std::ffi::{c_int, c_long, c_void};

use libc::{BPF_ABS, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W, sock_filter};

use super::syscall::{self, Arguments, Call, Subject};
use super::vfs::FIRST_DESCRIPTOR;

/// As the sixth argument, which no diverted call with a path has, lets a call reach the kernel.
const PASS: u32 = 0x6d6f_7274;
/// Offsets in `struct seccomp_data`. The lower half of an argument comes first.
const NUMBER_OFFSET: u32 = 0;
const FIRST_ARGUMENT_OFFSET: u32 = 16;
const SIXTH_ARGUMENT_OFFSET: u32 = 56;
/// The `*xattrat` calls of Linux 6.13, and `fchmodat2`. Their callers fall back to older ones.
const UNAVAILABLE: [c_long; 5] = [452, 463, 464, 465, 466];

fn instruction(code: u32, operand: u32, skips: [u8; 2]) -> sock_filter {
    sock_filter {
        code: code as u16,
        jt: skips[0],
        jf: skips[1],
        k: operand,
    }
}

fn filter() -> Vec<sock_filter> {
    let load = |offset| instruction(BPF_LD | BPF_W | BPF_ABS, offset, [0, 0]);
    let jump = |test, operand, skips| instruction(BPF_JMP | test | BPF_K, operand, skips);
    let end = |action| instruction(BPF_RET | BPF_K, action, [0, 0]);
    let mut program = vec![load(NUMBER_OFFSET)];
    for (number, subject) in syscall::diverted() {
        let test = match subject {
            Subject::Descriptor => [
                load(FIRST_ARGUMENT_OFFSET),
                jump(BPF_JGE, FIRST_DESCRIPTOR as u32, [0, 2]),
                jump(BPF_JGE, 1 << 31, [1, 0]),
            ],
            Subject::Path => [
                load(SIXTH_ARGUMENT_OFFSET),
                jump(BPF_JEQ, PASS, [2, 0]),
                jump(BPF_JGE, 0, [0, 0]),
            ],
        };
        program.push(jump(BPF_JEQ, number as u32, [0, test.len() as u8 + 2]));
        program.extend(test);
        program.extend([libc::SECCOMP_RET_TRAP, libc::SECCOMP_RET_ALLOW].map(end));
    }
    // Without a socket, the process sees no network interface of this machine.
    let refusals = UNAVAILABLE.map(|it| (it, libc::ENOSYS)).into_iter();
    for (number, errno) in refusals.chain([(libc::SYS_socket, libc::EAFNOSUPPORT)]) {
        program.push(jump(BPF_JEQ, number as u32, [0, 1]));
        program.push(end(libc::SECCOMP_RET_ERRNO | errno as u32));
    }
    program.push(end(libc::SECCOMP_RET_ALLOW));
    program
}

/// Applies to the calling thread, and to those that it starts.
pub fn install() {
    let mut instructions = filter();
    let program = libc::sock_fprog {
        len: instructions.len() as u16,
        filter: instructions.as_mut_ptr(),
    };
    // SAFETY: all zeros is a valid `sigaction`, the handler has the signature that SA_SIGINFO requires, and
    // the pointers outlive the calls.
    let results = unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = handle as *const () as usize;
        // The allocator reads files, also inside the handler.
        action.sa_flags = libc::SA_SIGINFO | libc::SA_NODEFER;
        [
            libc::sigaction(libc::SIGSYS, &action, std::ptr::null_mut()),
            libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0),
            libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &program),
        ]
    };
    let error = std::io::Error::last_os_error();
    assert_eq!(results, [0; 3], "cannot install a seccomp filter: {error}");
}

/// Returns the number and the arguments of the interrupted call, and the register of its result.
#[cfg(target_arch = "x86_64")]
fn registers(context: &mut libc::ucontext_t) -> (c_long, Arguments, &mut i64) {
    use libc::{REG_R8, REG_R9, REG_R10, REG_RAX, REG_RDI, REG_RDX, REG_RSI};
    let all = &mut context.uc_mcontext.gregs;
    let arguments = [REG_RDI, REG_RSI, REG_RDX, REG_R10, REG_R8, REG_R9];
    let arguments = arguments.map(|it| all[it as usize] as usize);
    (all[REG_RAX as usize], arguments, &mut all[REG_RAX as usize])
}

#[cfg(target_arch = "aarch64")]
fn registers(context: &mut libc::ucontext_t) -> (c_long, Arguments, &mut u64) {
    let all = &mut context.uc_mcontext.regs;
    let arguments = std::array::from_fn(|it| all[it] as usize);
    (all[8] as c_long, arguments, &mut all[0])
}

/// Does not allocate for a path of the real machine, because the allocator may be the caller.
extern "C" fn handle(_: c_int, _: *mut libc::siginfo_t, context: *mut c_void) {
    let _exempt = crate::os::costs::exempt();
    // SAFETY: the kernel passes the context of this thread, and the arguments are those of a system call.
    // The location of errno is valid for the calling thread.
    unsafe {
        let (number, arguments, result) = registers(&mut *context.cast());
        let errno = libc::__errno_location();
        let saved = *errno;
        *result = match Call::decode(number, arguments) {
            Some(call) => {
                super::run(&call).map_or_else(|it| -it.raw_os_error() as c_long, |it| it as c_long)
            }
            None => {
                let [a, b, c, d, e, _] = arguments;
                match libc::syscall(number, a, b, c, d, e, PASS as usize) {
                    -1 => -*errno as c_long,
                    value => value,
                }
            }
        } as _;
        *errno = saved;
    }
}
