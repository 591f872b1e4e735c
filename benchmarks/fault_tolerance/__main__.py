from benchmarks.support.command import main

if __name__ == "__main__":
    main("fault_tolerance", "kills", "member_changes", "trainer.faults", "trainer.speeds", "chaos.cases", "soak")
