// Makes one harmless call for each rule of a sealed job's filter, and prints how each has ended.

#define _GNU_SOURCE
#include <errno.h>
#include <linux/netlink.h>
#include <netinet/in.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/personality.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

// Prints the error if a filter gives it. The kernel's own errors for these arguments show that the call has passed.
static void report(const char *name, long result) {
    int is_refused = errno == ENOSYS || errno == EPERM || errno == EAFNOSUPPORT || errno == EPROTONOSUPPORT;
    printf("%s: %s\n", name, result < 0 && is_refused ? "refused" : "allowed");
}

static void *do_nothing(void *argument) { return argument; }

int main(void) {
    pthread_t thread;
    errno = pthread_create(&thread, NULL, do_nothing, NULL);
    report("a thread", errno ? -1 : pthread_join(thread, NULL));
    report("Unix socket", socket(AF_UNIX, SOCK_SEQPACKET, 0));
    report("TCP", socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
    report("UDP", socket(AF_INET, SOCK_DGRAM, IPPROTO_UDP));
    report("netlink for routes", socket(AF_NETLINK, SOCK_RAW, NETLINK_ROUTE));
    report("NUMA policy", syscall(SYS_get_mempolicy, NULL, NULL, 0, NULL, 0));
    report("pidfd_getfd", syscall(SYS_pidfd_getfd, -1, 0, 0));
    report("ptrace", syscall(SYS_ptrace, 0x4206, -1, NULL, NULL));
    report("process_vm_readv", syscall(SYS_process_vm_readv, getpid(), NULL, 0, NULL, 0, 0));
    report("gdb's personality", personality(ADDR_NO_RANDOMIZE));

    report("perf_event_open", syscall(SYS_perf_event_open, NULL, 0, -1, -1, 0));

    report("another personality", personality(STICKY_TIMEOUTS));
    // The kernel rejects this combination of flags, so no process is made.
    report("clone into a namespace", syscall(SYS_clone, CLONE_NEWUSER | CLONE_FS | SIGCHLD, 0, 0, 0, 0));
    report("clone3", syscall(SYS_clone3, NULL, 0));
    report("setns", setns(-1, 0));
    report("mount", syscall(SYS_mount, NULL, NULL, NULL, 0, NULL));
    report("vsock", socket(AF_VSOCK, SOCK_STREAM, 0));
    report("AF_ALG", socket(AF_ALG, SOCK_SEQPACKET, 0));
    report("SCTP", socket(AF_INET, SOCK_STREAM, IPPROTO_SCTP));
    report("netlink for netfilter", socket(AF_NETLINK, SOCK_RAW, NETLINK_NETFILTER));
    report("io_uring", syscall(SYS_io_uring_enter, -1, 0, 0, 0, NULL, 0));
    report("kcmp", syscall(SYS_kcmp, -1, -1, 0, 0, 0));
    report("quotactl", syscall(SYS_quotactl, -1, NULL, 0, NULL));
    report("fanotify", syscall(SYS_fanotify_mark, -1, 0, 0, -1, NULL));
    report("keyctl", syscall(SYS_keyctl, -1, 0, 0, 0, 0));
    report("bpf", syscall(SYS_bpf, -1, NULL, 0));
    report("userfaultfd", syscall(SYS_userfaultfd, -1));
    report("unshare into a namespace", unshare(CLONE_NEWUSER));
    return 0;
}
