//! Keeps the CPUs of a busy host out of deep idle states.
//!
//! A small request passes through six threads in three processes, and each runs on a CPU that has
//! just gone idle. If a wakeup costs 20 µs or more, wakeups dominate the latency: in a guest with
//! two CPUs, an unlink on two replicas took 430 µs, and 157 µs with the CPUs kept awake.
//! Busy polling in all of them does not help, because it takes the CPU that the other threads need.
//!
//! While requests arrive, the process therefore holds a PM QoS request by keeping
//! `/dev/cpu_dma_latency` open (<https://docs.kernel.org/power/pm_qos_interface.html>). This costs
//! power. It ends shortly after the last request, or when the process exits. Without the device (in
//! most containers), this module does nothing.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mortar_sys::Mutex;

const DEVICE: &str = "/dev/cpu_dma_latency";
const DRIVER: &str = "/sys/devices/system/cpu/cpuidle/current_driver";

/// Number of requests per burst. The clock is read once per burst.
const BURST: u64 = 32;
/// The host is busy if a burst completes within this time.
const BUSY_WINDOW: Duration = Duration::from_millis(100);
/// The host is no longer busy if less than a burst arrives within this time.
const IDLE_WINDOW: Duration = Duration::from_millis(250);

/// The wakeup latency allowed for this host's idle CPUs while requests arrive.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum CpuLatency {
    /// The lowest latency that does not slow down other workloads.
    #[default]
    Low,
    /// No limit: the system's idle policy applies.
    Any,
}

impl FromStr for CpuLatency {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match crate::values::keyword(text).as_str() {
            "low" => Ok(CpuLatency::Low),
            "any" => Ok(CpuLatency::Any),
            _ => Err(format!(
                "invalid CPU latency '{}': expected low or any",
                text.escape_debug()
            )),
        }
    }
}

static PROCESS_QOS: QosRequest = QosRequest::new(DEVICE);
static IS_ANY_LATENCY: AtomicBool = AtomicBool::new(false);

/// Returns whether this process may limit CPU wakeup latency, as set by [`set_policy`].
pub fn policy() -> CpuLatency {
    match IS_ANY_LATENCY.load(Ordering::Relaxed) {
        true => CpuLatency::Any,
        false => CpuLatency::Low,
    }
}

/// Sets whether this process may limit CPU wakeup latency while it is busy. The default is
/// [`CpuLatency::Low`], which allows it.
pub fn set_policy(latency: CpuLatency) {
    let is_disabled = latency == CpuLatency::Any;
    IS_ANY_LATENCY.store(is_disabled, Ordering::Relaxed);
    PROCESS_QOS
        .is_disabled
        .store(is_disabled, Ordering::Relaxed);
}

/// Counts a file system request. Once the request rate is high, spawns a thread that keeps the CPUs
/// out of deep idle states until the rate drops, unless this is disabled. Usually costs one atomic
/// increment.
pub fn count_request() {
    PROCESS_QOS.count_request();
}

/// The state of a process's PM QoS request.
struct QosRequest {
    device: &'static str,
    requests: AtomicU64,
    /// Set if the limit is disabled, or if the device could not be opened, so that it is not
    /// retried.
    is_disabled: AtomicBool,
    is_held: AtomicBool,
    /// When the last burst completed.
    last_burst: Mutex<Option<Instant>>,
}

impl QosRequest {
    const fn new(device: &'static str) -> Self {
        QosRequest {
            device,
            requests: AtomicU64::new(0),
            is_disabled: AtomicBool::new(false),
            is_held: AtomicBool::new(false),
            last_burst: Mutex::new(None),
        }
    }

    fn count_request(&'static self) {
        let before = self.requests.fetch_add(1, Ordering::Relaxed);
        if before % BURST == BURST - 1
            && !self.is_held.load(Ordering::Relaxed)
            && !self.is_disabled.load(Ordering::Relaxed)
        {
            self.on_burst();
        }
    }

    fn on_burst(&'static self) {
        let now = mortar_sys::now();
        let mut last = self.last_burst.lock();
        let is_busy = last.is_some_and(|last| now - last < BUSY_WINDOW);
        *last = Some(now);
        if is_busy
            && !self.is_held.swap(true, Ordering::Relaxed)
            && mortar_sys::spawn("cpu-latency", || self.hold()).is_err()
        {
            self.is_held.store(false, Ordering::Relaxed);
        }
    }

    /// Sets a PM QoS limit on CPU wakeup latency and blocks until the request rate drops or the
    /// feature is disabled, then releases the limit. If the limit cannot be set, disables the
    /// feature and returns at once.
    fn hold(&self) {
        match open_with_limit(self.device) {
            Ok(_held) => {
                let mut seen = self.requests.load(Ordering::Relaxed);
                loop {
                    mortar_sys::sleep(IDLE_WINDOW);
                    let now = self.requests.load(Ordering::Relaxed);
                    if now - seen < BURST || self.is_disabled.load(Ordering::Relaxed) {
                        break;
                    }
                    seen = now;
                }
            }
            Err(error) => {
                if error.kind() != ErrorKind::NotFound {
                    tracing::info!(
                        "cannot limit CPU wakeup latency, so deep idle states stay enabled: {}: \
                         {error}",
                        self.device
                    );
                }
                self.is_disabled.store(true, Ordering::Relaxed);
            }
        }
        self.is_held.store(false, Ordering::Relaxed);
    }
}

/// Opens the PM QoS device and writes the wakeup latency limit, which applies until the returned
/// file is closed.
fn open_with_limit(device: &str) -> std::io::Result<File> {
    let mut file = File::options().write(true).open(Path::new(device))?;
    file.write_all(limit_us_hex().as_bytes())?;
    Ok(file)
}

/// Returns the wakeup latency limit in µs, as the hexadecimal string that the kernel expects.
///
/// The limit is 0 under the `haltpoll` idle driver, which a VM with dedicated CPUs uses. Idle CPUs
/// then poll instead of sleeping through the hypervisor, at no cost to other guests. Elsewhere it
/// is 10 µs, which still allows shallow idle states and so leaves other CPUs their power and
/// thermal budget.
fn limit_us_hex() -> &'static str {
    match std::fs::read_to_string(DRIVER) {
        Ok(driver) if driver.trim() == "haltpoll" => "0",
        _ => "a",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn qos_request_on(path: &Path) -> &'static QosRequest {
        let path = path.to_str().unwrap().to_owned().leak();
        Box::leak(Box::new(QosRequest::new(path)))
    }

    fn until(what: &str, holds: impl Fn() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(20);
        while !holds() {
            assert!(Instant::now() < deadline, "{what}");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    #[test]
    fn limit_is_held_only_while_requests_arrive() {
        let device = std::env::temp_dir().join(format!("cpu-latency-{}", std::process::id()));
        std::fs::write(&device, "").unwrap();
        let qos = qos_request_on(&device);
        for _ in 0..BURST {
            qos.count_request();
        }
        assert!(
            !qos.is_held.load(Ordering::Relaxed),
            "held after a single burst"
        );
        until("the limit is never held", || {
            qos.count_request();
            qos.is_held.load(Ordering::Relaxed)
        });
        until("the limit is never written", || {
            std::fs::read_to_string(&device).unwrap() == limit_us_hex()
        });
        until("the limit is never released", || {
            !qos.is_held.load(Ordering::Relaxed)
        });
        std::fs::remove_file(&device).unwrap();
    }

    #[test]
    fn missing_device_is_not_retried() {
        let qos = qos_request_on(Path::new("/nonexistent/cpu-latency"));
        until("the missing device is retried", || {
            qos.count_request();
            qos.is_disabled.load(Ordering::Relaxed)
        });
    }
}
