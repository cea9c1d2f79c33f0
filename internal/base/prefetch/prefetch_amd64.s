#include "textflag.h"

// func ToRead(address uintptr)
TEXT ·ToRead(SB), NOSPLIT, $0-8
	MOVQ       address+0(FP), AX
	PREFETCHT0 (AX)
	RET

// func After(address uintptr)
TEXT ·After(SB), NOSPLIT, $0-8
	MOVQ       address+0(FP), AX
	PREFETCHT0 64(AX)
	PREFETCHT0 128(AX)
	PREFETCHT0 192(AX)
	RET
