package main

import (
	"os"
	"runtime/debug"
	"strconv"
	"strings"
)

// residentBytes returns the resident set size of this process after releasing
// free memory to the operating system. It returns 0 if /proc is unavailable.
func residentBytes() int64 {
	debug.FreeOSMemory()
	data, err := os.ReadFile("/proc/self/statm")
	if err != nil {
		return 0
	}
	fields := strings.Fields(string(data))
	if len(fields) < 2 {
		return 0
	}
	pages, err := strconv.ParseInt(fields[1], 10, 64)
	if err != nil {
		return 0
	}
	return pages * int64(os.Getpagesize())
}

// peakResidentBytes returns the largest resident set size that this process has
// had. It returns 0 if /proc is unavailable.
func peakResidentBytes() int64 { return statusBytes(os.Getpid(), "VmHWM") }

// statusBytes returns a size from the status of a process, such as "VmRSS". It
// returns 0 if /proc is unavailable.
func statusBytes(pid int, name string) int64 {
	data, _ := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/status")
	_, line, _ := strings.Cut(string(data), name+":")
	fields := strings.Fields(line)
	if len(fields) == 0 {
		return 0
	}
	kib, _ := strconv.ParseInt(fields[0], 10, 64)
	return kib << 10
}
