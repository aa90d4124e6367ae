/* Makes a static binary look up names only in /etc/hosts and the DNS, whose code is part of its own glibc.
 *
 * Static glibc otherwise loads the modules that the host's nsswitch.conf lists. They bring the host's glibc with them,
 * and the process crashes if that is another version. This is C because the Rust code forbids `unsafe`.
 */

#include <link.h>
#include <nss.h>
#include <stddef.h>
#include <sys/auxv.h>

/* The test is made at run time, because a build script does not see the flags that `cargo rustc` passes. */
static int is_static(void) {
    const ElfW(Phdr) *headers = (const ElfW(Phdr) *)getauxval(AT_PHDR);
    for (size_t index = 0; index < getauxval(AT_PHNUM); index++) {
        if (headers[index].p_type == PT_INTERP) {
            return 0;
        }
    }
    return 1;
}

__attribute__((constructor)) static void use_builtin_lookups(void) {
    if (is_static()) {
        __nss_configure_lookup("hosts", "files dns");
    }
}
