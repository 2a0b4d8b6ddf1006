//! Passes the CPU from one simulated thread to the next.
//!
//! A futex per thread does that everywhere, but the kernel's context switches then take a third of all time.
//! So on x86-64, one kernel thread runs all simulated threads, and swaps the stack and the thread pointer itself.
//! Each other kernel thread lends its stack and its thread-local storage, and sleeps until it gets them back.

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use crate::os::libc_overrides::real_futex;

/// The place where one thread waits for its turn.
#[derive(Default)]
#[repr(C)]
pub struct Baton {
    stack_pointer: AtomicUsize,
    thread_pointer: AtomicUsize,
    /// Set when the thread's own kernel thread may run.
    gate: AtomicU32,
    /// Set when that kernel thread has lent its stack.
    is_lent: AtomicU32,
}

impl Baton {
    /// Returns the baton of the calling thread, which is running.
    pub fn of_first_thread() -> Baton {
        Baton {
            is_lent: AtomicU32::new(1),
            ..Baton::default()
        }
    }

    /// Blocks a new thread until its first turn.
    pub fn wait(&'static self) {
        #[cfg(target_arch = "x86_64")]
        if in_user_space::is_possible() {
            // SAFETY: the baton belongs to the calling thread, and is never freed.
            return unsafe { in_user_space::lend(self) };
        }
        self.pass_gate();
    }

    /// Runs `next`, and blocks until the calling thread has its turn again.
    pub fn pass_to(&'static self, next: &'static Baton) {
        #[cfg(target_arch = "x86_64")]
        if in_user_space::is_possible() {
            next.wait_until_lent();
            // SAFETY: `self` belongs to the calling thread, and `next` to one that is suspended.
            return unsafe { in_user_space::swap(self, next, false) };
        }
        next.open_gate();
        self.pass_gate();
    }

    /// Runs `next`. The calling thread continues outside the simulation.
    pub fn leave_to(&'static self, next: &'static Baton) {
        #[cfg(target_arch = "x86_64")]
        if in_user_space::is_possible() {
            next.wait_until_lent();
            // SAFETY: as above. The calling thread is not the first one, so its kernel thread waits in `lend`.
            return unsafe { in_user_space::swap(self, next, true) };
        }
        next.open_gate();
    }

    fn open_gate(&self) {
        self.gate.store(1, Ordering::Release);
        real_futex(&self.gate, libc::FUTEX_WAKE, 1);
    }

    fn pass_gate(&self) {
        while self.gate.swap(0, Ordering::Acquire) == 0 {
            real_futex(&self.gate, libc::FUTEX_WAIT, 0);
        }
    }

    #[cfg(target_arch = "x86_64")]
    fn wait_until_lent(&self) {
        while self.is_lent.load(Ordering::Acquire) == 0 {
            real_futex(&self.is_lent, libc::FUTEX_WAIT, 0);
        }
    }
}

#[cfg(target_arch = "x86_64")]
mod in_user_space {
    use std::mem::offset_of;

    use super::Baton;

    /// Returns whether a program may write its thread pointer, as from Linux 5.9 on.
    pub fn is_possible() -> bool {
        const HWCAP2_FSGSBASE: u64 = 1 << 1;
        // SAFETY: the call has no preconditions.
        unsafe { libc::getauxval(libc::AT_HWCAP2) & HWCAP2_FSGSBASE != 0 }
    }

    /// Suspends the calling thread into the baton in `rdi`, runs `$code`, and resumes the thread whose stack that has loaded.
    macro_rules! between_stacks {
        ($($code:literal),*; $($operand:tt)*) => {
            std::arch::naked_asm!(
                "push rbp", "push rbx", "push r12", "push r13", "push r14", "push r15",
                "mov [rdi + {stack}], rsp",
                "mov rax, fs:0",
                "mov [rdi + {thread}], rax",
                $($code,)*
                "pop r15", "pop r14", "pop r13", "pop r12", "pop rbx", "pop rbp",
                "ret",
                stack = const offset_of!(Baton, stack_pointer),
                thread = const offset_of!(Baton, thread_pointer),
                gate = const offset_of!(Baton, gate),
                futex = const libc::SYS_futex,
                wake = const libc::FUTEX_WAKE | libc::FUTEX_PRIVATE_FLAG,
                $($operand)*
            )
        };
    }

    /// Suspends the calling thread. Its kernel thread sleeps without using the stack, until `own.gate` is set.
    #[unsafe(naked)]
    pub unsafe extern "C" fn lend(own: &Baton) {
        between_stacks!(
            "mov rbx, rdi",
            "lea rdi, [rbx + {is_lent}]", "mov dword ptr [rdi], 1",
            "mov eax, {futex}", "mov esi, {wake}", "mov edx, 1", "syscall",
            "2:",
            "lea rdi, [rbx + {gate}]",
            "mov eax, {futex}", "mov esi, {wait}", "xor edx, edx", "xor r10d, r10d", "syscall",
            "cmp dword ptr [rbx + {gate}], 0", "je 2b",
            "mov rsp, [rbx + {stack}]";
            is_lent = const offset_of!(Baton, is_lent),
            wait = const libc::FUTEX_WAIT | libc::FUTEX_PRIVATE_FLAG,
        )
    }

    /// Suspends the calling thread, and resumes `next`. If `gives_back`, the former continues on its own kernel thread.
    #[unsafe(naked)]
    pub unsafe extern "C" fn swap(own: &Baton, next: &Baton, gives_back: bool) {
        between_stacks!(
            "mov rsp, [rsi + {stack}]",
            "mov rax, [rsi + {thread}]", "wrfsbase rax",
            "test dl, dl", "jz 2f",
            "add rdi, {gate}", "mov dword ptr [rdi], 1",
            "mov eax, {futex}", "mov esi, {wake}", "mov edx, 1", "syscall",
            "2:";
        )
    }
}
