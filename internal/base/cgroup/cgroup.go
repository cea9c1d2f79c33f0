// Package cgroup reads the memory limit of a Linux process from its control
// groups. The file formats are described in cgroups(7), cgroup_namespaces(7) and
// proc_pid_mountinfo(5).
package cgroup

import (
	"errors"
	"fmt"
	"io/fs"
	"math"
	"path"
	"slices"
	"strconv"
	"strings"
)

// NoLimit is the memory limit of a process whose cgroups set no limit.
const NoLimit int64 = math.MaxInt64

// Cgroup v1 shows the absence of a limit as the kernel's largest number of pages.
// minUnlimited is the lowest such value, from a 32-bit kernel: about 8 TiB.
const minUnlimited = math.MaxInt32 * 4096

// MemoryLimit returns the lowest memory limit of the process's cgroup and its
// visible ancestors, in bytes. With cgroup v2, both memory.max and memory.high
// are limits. root is the process's root directory.
//
// It returns NoLimit if it finds no limit, together with an error if a limit may
// have been missed.
func MemoryLimit(root fs.FS) (int64, error) {
	cgroups, err := fs.ReadFile(root, "proc/self/cgroup")
	if err != nil {
		return NoLimit, err
	}
	g, ok := memoryGroup(string(cgroups))
	if !ok {
		return NoLimit, nil
	}
	mountinfo, err := fs.ReadFile(root, "proc/self/mountinfo")
	if err != nil {
		return NoLimit, err
	}

	// A container may have the host's tree mounted beside its own tree. Each mount
	// shows other ancestors, so all mounts are read.
	r := reader{root: root, limit: NoLimit}
	mounted := false
	for line := range strings.Lines(string(mountinfo)) {
		mountPoint, dir, ok := g.locate(line)
		if !ok {
			continue
		}
		if _, err := fs.Stat(root, dir); err != nil {
			continue // The mount is inaccessible, or a later mount hides it.
		}
		mounted = true
		if g.v1 {
			r.readV1(dir)
		} else {
			r.readV2(mountPoint, dir)
		}
	}
	if !mounted {
		return NoLimit, fmt.Errorf("cgroup %q has no accessible mount", g.path)
	}
	if r.limit == NoLimit {
		return NoLimit, r.err
	}
	return r.limit, nil
}

// A group is the cgroup that controls the memory of the process.
type group struct {
	path string // from the root of the cgroup namespace
	v1   bool
}

// memoryGroup parses /proc/self/cgroup, whose lines are "id:controllers:path". On a
// hybrid system, a controller belongs to v2 only if no v1 hierarchy lists it.
func memoryGroup(cgroups string) (g group, ok bool) {
	for line := range strings.SplitSeq(cgroups, "\n") {
		id, rest, _ := strings.Cut(line, ":")
		controllers, groupPath, _ := strings.Cut(rest, ":") // The path may have more colons.
		if listsMemory(controllers) {
			return group{path: groupPath, v1: true}, true
		}
		if id == "0" {
			g = group{path: groupPath}
		}
	}
	return g, g.path != ""
}

func listsMemory(list string) bool { return slices.Contains(strings.Split(list, ","), "memory") }

// locate reports whether the mount in a line of /proc/self/mountinfo contains g. It
// returns the mount point and g's directory, as names in an fs.FS. A line is
//
//	id parent device subtree mountpoint options [tags] - type source options
func (g group) locate(line string) (mountPoint, dir string, ok bool) {
	before, after, _ := strings.Cut(strings.TrimSuffix(line, "\n"), " - ")
	mount := strings.Split(before, " ")
	filesystem := strings.Split(after, " ")
	if len(mount) < 5 || len(filesystem) < 3 || !g.belongsTo(filesystem[0], filesystem[2]) {
		return "", "", false
	}

	// Paths outside the cgroup namespace begin with "/..". Cleaning them would
	// confuse the host's root with the container's root.
	subtree := strings.TrimSuffix(unescape(mount[3]), "/")
	below, ok := strings.CutPrefix(g.path+"/", subtree+"/")
	if !ok || slices.Contains(strings.Split(below, "/"), "..") {
		return "", "", false
	}
	mountPoint = path.Join(".", unescape(mount[4]))
	return mountPoint, path.Join(mountPoint, below), true
}

// belongsTo reports whether a file system holds g's hierarchy.
func (g group) belongsTo(fsType, options string) bool {
	if g.v1 {
		return fsType == "cgroup" && listsMemory(options)
	}
	return fsType == "cgroup2"
}

// unescape decodes a path in /proc/self/mountinfo. A systemd escape such as \x2d is
// part of the directory's name, and appears there as \134x2d.
func unescape(field string) string {
	return strings.NewReplacer(`\040`, " ", `\011`, "\t", `\012`, "\n", `\134`, `\`).Replace(field)
}

// A reader finds the lowest limit in several files.
type reader struct {
	root  fs.FS
	limit int64
	err   error // the latest error
}

// readV1 reads the limits of a cgroup v1 directory. The hierarchical limit covers
// all ancestors, but some sandboxes do not provide it.
func (r *reader) readV1(dir string) {
	r.read(path.Join(dir, "memory.limit_in_bytes"), "")
	r.read(path.Join(dir, "memory.stat"), "hierarchical_memory_limit ")
}

// readV2 reads the limits of the cgroup v2 directories from dir up to mountPoint.
func (r *reader) readV2(mountPoint, dir string) {
	r.read(path.Join(dir, "memory.max"), "")
	r.read(path.Join(dir, "memory.high"), "")
	if dir != mountPoint {
		r.readV2(mountPoint, path.Dir(dir))
	}
}

// read lowers r.limit to the number that follows prefix on a line of the named
// file. A missing file is not an error, because the root cgroup and cgroups
// without the memory controller have no limit files.
func (r *reader) read(name, prefix string) {
	text, err := fs.ReadFile(r.root, name)
	if err != nil {
		if !errors.Is(err, fs.ErrNotExist) {
			r.err = err
		}
		return
	}
	for line := range strings.Lines(string(text)) {
		number, ok := strings.CutPrefix(strings.TrimSpace(line), prefix)
		if !ok || number == "max" {
			continue
		}
		bytes, err := strconv.ParseUint(number, 10, 64)
		if err != nil {
			r.err = fmt.Errorf("%s: %w", name, err)
		} else if bytes < minUnlimited {
			r.limit = min(r.limit, int64(bytes))
		}
	}
}
