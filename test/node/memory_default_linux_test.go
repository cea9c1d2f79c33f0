package node

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
)

// rootEnv makes the test binary start a node with the given root directory.
const rootEnv = "PEERCACHE_TEST_ROOT"

// TestDefaultMaxBytesFollowsCgroup starts nodes in child processes whose root
// directory holds a simulated /proc and cgroup tree.
func TestDefaultMaxBytesFollowsCgroup(t *testing.T) {
	if root := os.Getenv(rootEnv); root != "" {
		startInRoot(t, root)
	}
	const (
		v1Mount   = "40 36 0:36 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n"
		v2Mount   = "46 36 0:42 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n"
		v1NoLimit = "9223372036854771712"
		fixed     = "max_bytes=268435456 source=default"
		lowered   = ` source="default, from the cgroup's memory limit"`
		fromGo    = ` source="default, from GOMEMLIMIT"`
	)
	v1 := func(pod, container string) map[string]string {
		return map[string]string{
			"proc/self/mountinfo": v1Mount,
			"proc/self/cgroup":    "4:memory:/pod/container\n0::/\n",

			"sys/fs/cgroup/memory/pod/container/memory.limit_in_bytes": container + "\n",
			"sys/fs/cgroup/memory/pod/container/memory.stat":           "hierarchical_memory_limit " + pod + "\n",
		}
	}
	v2 := func(pod, container string) map[string]string {
		return map[string]string{
			"proc/self/mountinfo": v2Mount,
			"proc/self/cgroup":    "0::/pod/container\n",

			"sys/fs/cgroup/pod/memory.max":           pod + "\n",
			"sys/fs/cgroup/pod/container/memory.max": container + "\n",
		}
	}
	ownNamespace := map[string]string{
		"proc/self/mountinfo": v2Mount, "proc/self/cgroup": "0::/\n", "sys/fs/cgroup/memory.max": "268435456\n",
	}
	throttled := v2("max", "max")
	throttled["sys/fs/cgroup/pod/container/memory.high"] = "268435456\n"
	for _, tt := range []struct {
		name       string
		files      map[string]string
		goMemLimit string
		want       string
		unreadable bool
	}{
		{"v1", v1("268435456", "268435456"), "", "max_bytes=67108864" + lowered, false},
		{"v1 parent", v1("536870912", v1NoLimit), "", "max_bytes=134217728" + lowered, false},
		{"v1 unlimited", v1(v1NoLimit, v1NoLimit), "", fixed, false},
		{"v2", v2("max", "268435456"), "", "max_bytes=67108864" + lowered, false},
		{"v2 parent", v2("536870912", "805306368"), "", "max_bytes=134217728" + lowered, false},
		{"v2 namespace", ownNamespace, "", "max_bytes=67108864" + lowered, false},
		{"v2 unlimited", v2("max", "max"), "", fixed, false},
		{"v2 large", v2("max", "1073741824"), "", fixed, false},
		{"v2 tiny", v2("max", "4096"), "", "max_bytes=65536" + lowered, false},
		{"v2 malformed", v2("max", "much"), "", fixed, true},
		{"no proc", nil, "", fixed, true},
		{"v2 high", throttled, "", "max_bytes=67108864" + lowered, false},
		{"GOMEMLIMIT v1", v1(v1NoLimit, v1NoLimit), "256MiB", "max_bytes=67108864" + fromGo, false},
		{"GOMEMLIMIT v2", v2("max", "max"), "256MiB", "max_bytes=67108864" + fromGo, false},
		{"GOMEMLIMIT no proc", nil, "256MiB", "max_bytes=67108864" + fromGo, true},
		{"GOMEMLIMIT large", v2("max", "max"), "2GiB", fixed, false},
		{"GOMEMLIMIT in a container", v2("max", "536870912"), "256MiB", "max_bytes=134217728" + lowered, false},
		{"GOMEMLIMIT in a large container", v2("max", "2147483648"), "256MiB", fixed, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			out := runInRoot(t, tt.files, tt.goMemLimit)
			require.Contains(t, out, tt.want+"\n")
			maxBytes, _, _ := strings.Cut(tt.want, " ")
			require.Contains(t, out, "stats "+maxBytes+"\n")
			require.Equal(t, tt.unreadable, strings.Contains(out, "cannot read the cgroup's memory limit"), out)
		})
	}
}

// runInRoot runs startInRoot in a child process, and returns the output.
func runInRoot(t *testing.T, files map[string]string, goMemLimit string) string {
	root := t.TempDir()
	tree := make(fstest.MapFS)
	for name, text := range files {
		tree[name] = &fstest.MapFile{Data: []byte(text)}
	}
	require.NoError(t, os.CopyFS(root, tree))
	program, err := os.Executable()
	require.NoError(t, err)
	child := exec.Command(program, "-test.run=^TestDefaultMaxBytesFollowsCgroup$", "-test.v")
	child.Env = append(os.Environ(), rootEnv+"="+root, "GOMEMLIMIT="+goMemLimit)
	if os.Geteuid() != 0 { // Other users may call chroot only in a user namespace.
		child.SysProcAttr = &syscall.SysProcAttr{
			Cloneflags:  syscall.CLONE_NEWUSER,
			UidMappings: []syscall.SysProcIDMap{{HostID: os.Geteuid(), Size: 1}},
		}
	}
	out, err := child.CombinedOutput()
	if child.Process == nil || strings.Contains(string(out), "--- SKIP") {
		t.Skipf("this system does not let a child process change its root directory: %v %s", err, out)
	}
	require.NoError(t, err, "%s", out)
	return string(out)
}

// startInRoot changes the root directory, starts a node with the default MaxBytes,
// prints the node's log and limit, and exits.
func startInRoot(t *testing.T, root string) {
	if err := syscall.Chroot(root); err != nil {
		t.Skip(err)
	}
	log := slog.New(slog.NewTextHandler(os.Stdout, nil))
	n, err := peercache.Start(context.Background(), peercache.Config{Logger: log})
	require.NoError(t, err)
	cache, err := peercache.New(n, "c", peercache.Options[string]{})
	require.NoError(t, err)
	require.NoError(t, cache.Set(t.Context(), "key", "value"))
	require.NoError(t, n.Close())
	fmt.Printf("stats max_bytes=%d\n", n.Stats().MaxBytes)
	syscall.Exit(0) // The testing package could not write its files in the new root.
}
