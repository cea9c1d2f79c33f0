package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"slices"

	"github.com/gofrs/flock"

	"github.com/peercache/peercache/internal/model/snapfile"
)

// Names of the auxiliary files in a snapshot directory. A node modifies only
// these files and its snapshots.
const (
	// lockName is the file that a running node holds an exclusive lock on.
	lockName = "lock"
	// dirtyName is a marker file that exists while the snapshots may be missing
	// writes. It is created when the node first accepts a write or sees another
	// member, and removed after the final snapshot.
	dirtyName = "dirty"
	// unfinishedName is the temporary name of a snapshot that is being written.
	unfinishedName = "unfinished.tmp"
)

// Suffixes of snapshots that have been set aside. These files are never loaded.
const (
	// unloadedSuffix marks a file that could not be loaded. It is never deleted.
	unloadedSuffix = ".unloaded"
	// outdatedSuffix marks a file that was not loaded because it is missing
	// later writes. It is deleted when a newer file is marked as outdated.
	outdatedSuffix = ".outdated"
)

// filesKept is the number of snapshots that remain after a new one is written.
const filesKept = 2

// errLocked is returned by [dir.lock] when another node uses the directory.
var errLocked = errors.New("in use by another node; nodes cannot share a directory")

// A dir is the path of a snapshot directory.
type dir string

func (d dir) join(name string) string { return filepath.Join(string(d), name) }

// A savedFile is a snapshot in a dir.
type savedFile struct {
	path   string
	number int    // sequence number of the snapshot
	suffix string // not empty if the file is set aside
}

// asidePath returns an unused path to which f can be renamed. The usual path is
// taken if a file with the same name has been copied into the directory before.
func (f savedFile) asidePath(suffix string) string {
	for path := f.path + suffix; ; path += suffix {
		if _, err := os.Lstat(path); err != nil {
			return path
		}
	}
}

func snapshotName(number int) string { return fmt.Sprintf("snapshot-%06d.pcs", number) }

// list returns the snapshots in d, including those set aside, newest first.
func (d dir) list() ([]savedFile, error) {
	entries, err := os.ReadDir(string(d))
	if errors.Is(err, os.ErrNotExist) {
		return nil, nil
	}
	var files []savedFile
	for _, e := range entries {
		var number int
		if _, err := fmt.Sscanf(e.Name(), "snapshot-%d", &number); err != nil || number <= 0 {
			continue
		}
		for _, suffix := range []string{"", unloadedSuffix, outdatedSuffix} {
			if e.Name() == snapshotName(number)+suffix {
				files = append(files, savedFile{d.join(e.Name()), number, suffix})
			}
		}
	}
	slices.SortFunc(files, func(a, b savedFile) int { return cmp.Compare(b.number, a.number) })
	return files, err
}

// withSuffix returns the files that have the given suffix.
func withSuffix(files []savedFile, suffix string) []savedFile {
	return slices.DeleteFunc(slices.Clone(files), func(f savedFile) bool { return f.suffix != suffix })
}

// lock creates d if necessary and locks it. The operating system releases the
// lock when the process ends.
func (d dir) lock() (unlock func() error, err error) {
	if err := os.MkdirAll(string(d), 0o700); err != nil {
		return nil, err
	}
	// NFS grants an exclusive lock only on a file that is open for writing.
	lock := flock.New(d.join(lockName), flock.SetFlag(os.O_CREATE|os.O_RDWR))
	if locked, err := lock.TryLock(); !locked {
		return nil, cmp.Or(err, errLocked)
	}
	return lock.Unlock, nil
}

// probe checks that files can be created in d, and removes the remains of a
// snapshot that a crash has interrupted.
func (d dir) probe() error {
	path := d.join(unfinishedName)
	f, err := CreatePrivate(path)
	if err != nil {
		return err
	}
	return cmp.Or(f.Close(), os.Remove(path))
}

// CreatePrivate creates a file that only its owner can read. It replaces an existing
// file, which may have another mode or owner, or be a link.
func CreatePrivate(path string) (*os.File, error) {
	os.Remove(path) // if the file remains, OpenFile fails
	return os.OpenFile(path, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
}

func (d dir) isDirty() bool {
	_, err := os.Stat(d.join(dirtyName))
	return !errors.Is(err, os.ErrNotExist)
}

func (d dir) markDirty() error {
	if err := os.WriteFile(d.join(dirtyName), nil, 0o600); err != nil {
		return err
	}
	return d.sync()
}

func (d dir) markClean() error {
	if err := os.Remove(d.join(dirtyName)); !errors.Is(err, os.ErrNotExist) {
		return cmp.Or(err, d.sync())
	}
	return nil
}

// setAside adds a suffix to the names of the given files, so that they are no
// longer loaded. The files must be sorted newest first.
func (d dir) setAside(files []savedFile, suffix string) error {
	if suffix == outdatedSuffix {
		all, err := d.list()
		if err != nil {
			return err
		}
		for _, f := range withSuffix(all, outdatedSuffix) {
			if slices.ContainsFunc(files, func(own savedFile) bool { return own.number == f.number }) {
				continue // An earlier attempt already renamed this file.
			}
			if err := os.Remove(f.path); err != nil {
				return err
			}
		}
	}
	// Rename the oldest file first, so that a crash during the loop cannot
	// leave an old file as the newest snapshot.
	for _, f := range slices.Backward(files) {
		if err := os.Rename(f.path, f.asidePath(suffix)); err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
	}
	return d.sync()
}

// add writes a new snapshot to a temporary file, syncs and renames the file,
// and deletes the snapshots that are no longer needed. It returns the path of
// the new file.
func (d dir) add(ctx context.Context, write func(io.Writer) error) (string, error) {
	if err := os.MkdirAll(string(d), 0o700); err != nil {
		return "", err
	}
	unfinished := d.join(unfinishedName)
	f, err := CreatePrivate(unfinished)
	if err != nil {
		return "", err
	}
	if err = write(f); err == nil {
		err = f.Sync()
	}
	if err = cmp.Or(err, f.Close(), ctx.Err()); err != nil {
		os.Remove(unfinished) // Free the space in case the disk is full.
		return "", err
	}
	files, err := d.list()
	if err != nil {
		return "", err
	}
	number := 1
	if len(files) > 0 {
		number = files[0].number + 1
	}
	path := d.join(snapshotName(number))
	if err := os.Rename(unfinished, path); err != nil {
		return "", err
	}
	if err := d.sync(); err != nil {
		return "", err
	}
	older := withSuffix(files, "")
	for _, f := range older[min(len(older), filesKept-1):] {
		if err := os.Remove(f.path); err != nil {
			return "", err
		}
	}
	return path, nil
}

// sync makes changes to the directory entries durable. It does nothing on
// Windows, where directories cannot be synced and do not need to be.
func (d dir) sync() error {
	if runtime.GOOS == "windows" {
		return nil
	}
	f, err := os.Open(string(d))
	if err != nil {
		return err
	}
	defer f.Close()
	return f.Sync()
}

// PlacementToken returns the placement token stored in the newest snapshot in a
// directory, or 0 if there is none. The token determines which shards a node is
// assigned. A restarted node reuses it to get the shards that the snapshot
// contains. Files that the secrets do not authenticate are ignored.
func PlacementToken(path string, secrets []string) uint64 {
	if path == "" {
		return 0
	}
	files, _ := dir(path).list() // Restarter.Load reports the error
	for _, f := range withSuffix(files, "") {
		if token := readToken(f.path, secrets); token != 0 {
			return token
		}
	}
	return 0
}

func readToken(path string, secrets []string) uint64 {
	f, err := os.Open(path)
	if err != nil {
		return 0
	}
	defer f.Close()
	r, err := snapfile.NewReader(f, secrets...)
	if err != nil || r.Header.CheckEncrypted(secrets) != nil {
		return 0
	}
	return r.Header.Token
}
