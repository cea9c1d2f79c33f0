package cgroup

import (
	"strings"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"
)

type files map[string]string

func v1(subtree, mountPoint string) string {
	return "40 36 0:36 " + subtree + " " + mountPoint + " rw - cgroup cgroup rw,cpu,memory\n"
}

func v2(subtree, mountPoint string) string {
	return "46 36 0:42 " + subtree + " " + mountPoint + " rw shared:4 master:1 - cgroup2 cgroup2 rw\n"
}

func system(cgroups, mounts string, contents files) fstest.MapFS {
	root := fstest.MapFS{
		"proc/self/cgroup":    {Data: []byte(cgroups + "\n")},
		"proc/self/mountinfo": {Data: []byte(mounts)},
	}
	for name, text := range contents {
		root[name] = &fstest.MapFile{Data: []byte(text + "\n")}
	}
	return root
}

func TestLimitIsFound(t *testing.T) {
	const pids = "44 36 0:40 / /pids rw - cgroup cgroup rw,pids\n"
	overlay := "1 0 0:1 / / rw - overlay  lowerdir=" + strings.Repeat("x", 1<<17) + "\n"
	for name, root := range map[string]fstest.MapFS{
		"v1": system("4:cpu,memory:/a", v1("/", "/cg"),
			files{"cg/a/memory.limit_in_bytes": "100"}),
		"v1 hidden ancestor": system("4:memory:/a/b", v1("/a/b", "/cg"), files{
			"cg/memory.limit_in_bytes": "200",
			"cg/memory.stat":           "rss 1\nhierarchical_memory_limit 100\nhierarchical_memsw_limit 2",
		}),
		"hybrid with memory in v1": system("0::/\n4:memory:/a", v2("/", "/v2")+pids+v1("/", "/cg"), files{
			"cg/a/memory.limit_in_bytes":   "100",
			"pids/a/memory.limit_in_bytes": "1",
			"v2/memory.max":                "1",
		}),
		"hybrid with memory in v2": system("8:pids:/b\n0::/a", pids+v2("/", "/cg"),
			files{"cg/a/memory.max": "100"}),
		"memory.max": system("0::/", v2("/", "/cg"),
			files{"cg/memory.max": "100", "cg/memory.high": "200", "memory.max": "1"}),
		"memory.high": system("0::/", v2("/", "/cg"),
			files{"cg/memory.max": "200", "cg/memory.high": "100"}),
		"ancestor's memory.high": system("0::/a/b/c", v2("/", "/cg"),
			files{"cg/a/memory.high": "100", "cg/a/b/memory.max": "200", "cg/a/b/c/cgroup.procs": "1"}),
		"colons": system("0::/pod.slice:cri-containerd:1", v2("/", "/cg"),
			files{"cg/pod.slice:cri-containerd:1/memory.max": "100"}),
		"systemd escape below the mount": system(`0::/a\x2db.slice`, v2("/", "/cg"),
			files{`cg/a\x2db.slice/memory.max`: "100"}),
		"systemd escape in the mount": system(`4:memory:/a\x2db.slice`, v1(`/a\134x2db.slice`, "/cg"),
			files{"cg/memory.limit_in_bytes": "100"}),
		"spaces": system("0::/a - b", v2(`/a\040-\040b`, `/c\040g`),
			files{"c g/memory.max": "100"}),
		"host's tree outside the namespace": system("0::/", v2("/../..", "/host")+v2("/", "/cg"),
			files{"host/memory.max": "1", "cg/memory.max": "100"}),
		"host's tree shows an ancestor": system("0::/a/b", v2("/a/b", "/cg")+v2("/", "/host"),
			files{"cg/memory.max": "200", "host/a/b/memory.max": "200", "host/a/memory.max": "100"}),
		"host's tree is unreadable": system("0::/a", v2("/", "/host")+v2("/a", "/cg"),
			files{"host/a/memory.max/directory": "", "cg/memory.max": "100"}),
		"sibling's tree": system("0::/ab", v2("/a", "/other")+v2("/ab", "/cg"),
			files{"other/b/memory.max": "1", "cg/memory.max": "100"}),
		"hidden mount": system("0::/a", v2("/", "/cg")+v2("/a", "/cg"),
			files{"cg/memory.max": "100"}),
		"unusual other mounts": system("0::/", overlay+"short\n"+v2("/", "/cg"),
			files{"cg/memory.max": "100"}),
	} {
		limit, err := MemoryLimit(root)
		require.NoError(t, err, name)
		require.EqualValues(t, 100, limit, name)
	}
}

func TestNoLimit(t *testing.T) {
	v1Limit := func(text string) fstest.MapFS {
		return system("4:memory:/", v1("/", "/cg"), files{"cg/memory.limit_in_bytes": text})
	}
	for name, root := range map[string]fstest.MapFS{
		"no controller":    system("8:pids:/", "", nil),
		"v1":               v1Limit("9223372036854771712"),
		"v1 old kernel":    v1Limit("18446744073709551615"),
		"v1 32-bit kernel": v1Limit("8796093018112"),
		"v2":               system("0::/", v2("/", "/cg"), files{"cg/memory.max": "max", "cg/memory.high": "max"}),
		"v2 root":          system("0::/", v2("/", "/cg"), files{"cg/cgroup.procs": "1"}),
	} {
		limit, err := MemoryLimit(root)
		require.NoError(t, err, name)
		require.Equal(t, NoLimit, limit, name)
	}
}

func TestUnreadableLimit(t *testing.T) {
	for name, root := range map[string]fstest.MapFS{
		"no proc":               {},
		"no mount":              system("0::/", "", nil),
		"no directory":          system("0::/a", v2("/", "/cg"), files{"cg/memory.max": "1"}),
		"outside the namespace": system("0::/../a", v2("/", "/cg"), files{"a/memory.max": "1"}),
		"not a number":          system("0::/", v2("/", "/cg"), files{"cg/memory.max": "much"}),
		"not a file":            system("0::/", v2("/", "/cg"), files{"cg/memory.max/directory": ""}),
	} {
		limit, err := MemoryLimit(root)
		require.Error(t, err, name)
		require.Equal(t, NoLimit, limit, name)
	}
}
